"""Checks that an engine's `trial` runs commands as usual, and then undoes exactly their changes."""

from aegis_replication._tools.engine_check.driver import Driver, blaming
from aegis_replication._tools.engine_check.history import History


def check_trials(history: History) -> None:
    """Raise Mistake if a trial changes any result, answer or digest."""
    mistake = "`trial` must run commands as usual, and then undo everything, also caches and counters"
    for length in 1, 3:
        with blaming(mistake), history.replica() as driver:
            for position in range(history.end):
                driver.begin(position, [])
                _try(history, driver, position, length)
                driver.engine.commit()
                history.replay(driver, position, position + 1)
    mistake = "`trial` must keep the earlier changes of its batch, and leave the transaction open"
    with blaming(mistake), history.replica() as driver:
        driver.begin(0, [])
        for position, command in enumerate(history.commands):
            _try(history, driver, position, 1)
            history.expect_outcomes(driver.run(position, [command]), position)
        _try(history, driver, history.end, 0)
        driver.engine.commit()
        history.expect(driver, history.end)


def _try(history: History, driver: Driver, position: int, length: int) -> None:
    """Run up to `length` commands from `position` in a trial, and compare their outcomes."""
    with driver.engine.trial():
        outcomes = driver.run(position, history.commands[position : position + length])
    history.expect_outcomes(outcomes, position)
