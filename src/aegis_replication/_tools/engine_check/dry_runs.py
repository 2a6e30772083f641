"""Checks that an engine's `dry_run` runs commands as usual, hides their changes, and undoes them."""

from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Final

from aegis_replication._tools.engine_check.driver import Driver, Outcome, blaming, require
from aegis_replication._tools.engine_check.history import FailedCommand, History, contrast

_READ_SECONDS_MAX: Final = 0.5  # an engine may make its readers wait for the end of a dry run


def check_dry_runs(history: History, *, has_readers: bool) -> None:
    """Raise Mistake if a dry run fails, or changes any result, answer or digest."""
    for length in 1, 3, 0:
        _check_undo(history, length)
    for failed in history.failed:
        for start in sorted({failed.position, max(failed.position - 2, 0)}):
            _check_failure(history, failed, start)
    if has_readers:
        for position in history.sample_changes():
            with history.replica() as driver:
                history.replay(driver, 0, position, asks=False)
                difference = history.difference(_ask_during_dry_run(history, driver, position), position)
            require(not difference, f"`readers` see the changes of a `dry_run`, or fail during it: {difference}")


def _check_undo(history: History, length: int) -> None:
    """Check dry runs of up to `length` commands, before each command."""
    mistake = (
        "`dry_run` must run commands as usual, and then undo everything, also caches and counters "
        "(a shallow copy shares its nested values; a handler must not commit, as `with connection:` does in sqlite3)"
    )
    with history.replica() as driver:
        for position in range(history.end):
            outcomes = driver.run_dry(position, history.commands[position : position + length])
            with blaming(mistake):
                history.expect_outcomes(outcomes, position)
                history.replay(driver, position, position + 1)


def _check_failure(history: History, failed: FailedCommand, start: int) -> None:
    """Check a dry run from `start` that ends with a failing command. Later commands show what no query reads."""
    with history.replica() as driver:
        history.replay(driver, 0, start, asks=False)
        found = driver.run_dry(start, [*history.commands[start : failed.position], failed.command])[-1]
        difference = contrast(failed.command, found, failed.outcome)
        require(found.matches(failed.outcome), f"a command must fail in `dry_run` as it does outside: {difference}")
        with blaming(f"`dry_run` must also undo a handler that has raised halfway, as for {failed.command!r:.200}"):
            history.replay(driver, start, history.end)


def _ask_during_dry_run(history: History, driver: Driver, position: int) -> list[Outcome]:
    """Return the answers to queries that begin while the command at `position` isn't undone yet."""
    asked: list[Future[list[Outcome]]] = []

    def ask() -> None:
        asked.append(reader.submit(driver.ask, history.queries))
        wait(asked, _READ_SECONDS_MAX)

    with ThreadPoolExecutor(1) as reader:
        driver.run_dry(position, [history.commands[position]], ask)
    return asked[0].result()
