"""The results of users' methods that raise, and the check that such an exception is the method's own.

On the main thread, the exception may come from a signal handler (see `_base.interruptions`). A SystemExit must then end
the program, and no such exception may fail a logged call on one replica alone. So in these two cases, the method runs
again, and must fail alike.
"""

import re
import sys
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from aegis_replication._base.interruptions import is_same_kind, raise_unless_repeated, report_to_program
from aegis_replication._base.tracebacks import drop_tracebacks
from aegis_replication._classes.journal import Journal, Removal
from aegis_replication.state_machine.base import FAILED, Failure

_ERROR_TEXT_MAX: Final = 1_000
_MEMORY_ADDRESS_PATTERN = re.compile(r" at 0x[0-9a-fA-F]+")


class Trial(NamedTuple):
    """A run of a method that was rolled back."""

    error: BaseException | None  # None if the method returned
    removals: list[Removal]

    @property
    def effect(self) -> object:
        """All that other replicas would have to agree with: the result, and the keys that the rollback has moved."""
        return type(self.error).__name__, _text_of(self.error), [each.moved for each in self.removals]

    def restore_order(self) -> None:
        """Give the dicts whose keys the rollback has moved the order that they had before this run."""
        for removal in self.removals:
            removal.restore_order()


def roll_back(journal: Journal, error: BaseException | None) -> Trial:
    """Undo the running method, which has raised `error` or returned."""
    trial = Trial(error, journal.removals())
    journal.rollback()
    return trial


def confirm_failure(journal: Journal, first: Trial, run: Callable[[], object]) -> Failure:
    """Return the result of a command whose `first` run has failed, or raise the exception of a signal handler.

    `run` runs the command again, and leaves its changes in the journal. If this function returns, the state is that of
    a replica which has run the command once.
    """
    second = _repeat(journal, run)
    if second.effect != first.effect:
        # A rollback moves removed keys to the end of their dict, so a command that takes the first key, for example,
        # may rightly do something else the second time. Repeat both runs from their exact states. That takes time in
        # proportion to the dict's size, which is why it isn't done at once.
        second.restore_order()
        first.restore_order()
        third = _repeat(journal, run)
        _require_alike(first, third)
        fourth = _repeat(journal, run)
        fourth.restore_order()
        _require_alike(second, fourth)
        # Another message is no reason to stop, since it may hold a time or an id. The later runs are the ones to trust.
        if _text_of(third.error) == _text_of(fourth.error):
            for each in (first, second):
                if each.error is not None and _text_of(each.error) != _text_of(third.error):
                    report_to_program(each.error, "a failing command was interrupted, or its message varies")
        first = third
    assert first.error is not None, "only a command that has failed is repeated"
    return failure_from_exception(first.error)


def _require_alike(trial: Trial, repetition: Trial) -> None:
    """Unless both runs had the same kind of outcome, raise the error that is more likely a signal handler's."""
    if not is_same_kind(trial.error, repetition.error):
        is_exit = not isinstance(repetition.error, Exception | None)
        error = repetition.error if trial.error is None or is_exit else trial.error
        assert error is not None, "two runs that returned are alike"
        error.add_note(
            "This exception did not recur when the command was run again, so a signal handler raised it, or the "
            "command is not deterministic. The node has stopped, and has lost nothing that it acknowledged."
        )
        raise error


def _repeat(journal: Journal, run: Callable[[], object], *, has_full_stack: bool = False) -> Trial:
    """Run a command, and roll it back whatever its outcome."""
    try:
        run()
    except KeyboardInterrupt, MemoryError:
        raise
    except BaseException as error:
        trial = roll_back(journal, error)
    else:
        return roll_back(journal, None)
    if isinstance(trial.error, RecursionError) and not has_full_stack:
        trial.restore_order()
        trial = run_with_full_stack(lambda: _repeat(journal, run, has_full_stack=True))
    return trial


def run_with_full_stack(run: Callable[[], Any]) -> Any:
    """Return what `run` returns. It may nest calls as deeply as Python allows in all, however deep the stack is now."""

    def frames_left(depth: int) -> int:
        """Recurse until Python refuses, and return the depth that was reached."""
        try:
            return frames_left(depth + 1)
        except RecursionError:
            return depth

    limit = sys.getrecursionlimit()
    try:
        sys.setrecursionlimit(2 * limit - frames_left(0))
        return run()
    finally:
        sys.setrecursionlimit(limit)


def failure_from_exception(error: BaseException) -> Failure:
    """Return an error that a user's method raised as a result, and free the method's frames."""
    drop_tracebacks(error)
    return Failure(FAILED, [type(error).__name__, _text_of(error)])


def _text_of(error: BaseException | None) -> str:
    """Return the message of an error, without memory addresses, which differ between the runs of a logged call."""
    try:
        text = str(error)
    except Exception as failure:
        raise_unless_repeated(failure, str, error)
        return "its text can't be made: __str__ raises, too"
    return _MEMORY_ADDRESS_PATTERN.sub("", text)[:_ERROR_TEXT_MAX].encode(errors="replace").decode()
