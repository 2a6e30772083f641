"""The exit codes of `aegis`. Scripts rely on them, so they never change."""

from typing import Final

from aegis_replication import errors

OK: Final = 0
ERROR: Final = 1
USAGE: Final = 2
UNAVAILABLE: Final = 3
NOT_FOUND: Final = 4
CONFLICT: Final = 5
OUTCOME_UNKNOWN: Final = 6
UNHEALTHY: Final = 7
NOT_ALLOWED: Final = 8
REFUSED: Final = 9
PARTLY_APPLIED: Final = 10
CANNOT_RUN: Final = 126
NO_SUCH_PROGRAM: Final = 127
INTERRUPTED: Final = 130
BROKEN_PIPE: Final = 141
"""The code that a shell reports for a process killed by SIGPIPE."""


class NotFound(errors.AegisError):
    """The key or member that a command names doesn't exist."""


class Conflict(errors.AegisError):
    """The state isn't what the caller expected; nothing was changed."""


class Refused(errors.AegisError):
    """A storage engine's handler has refused the request; nothing was changed."""


class StillInProgress(errors.AegisError):
    """Waiting for a change timed out; the change continues in the background."""


# The first match wins.
_ERRORS_BY_CODE: Final[dict[int, tuple[type[Exception], ...]]] = {
    NOT_FOUND: (NotFound, errors.UnknownMember),
    CONFLICT: (Conflict, errors.Compacted, errors.LeaseLost, errors.NotAcquired, errors.ChangeRefused),
    REFUSED: (Refused,),
    NOT_ALLOWED: (errors.Unauthenticated, errors.PermissionDenied),
    OUTCOME_UNKNOWN: (StillInProgress, errors.OutcomeUnknown, errors.SessionExpired, errors.NotEverywhere),
    UNAVAILABLE: (errors.Retryable, errors.DeadlineExceeded),
    USAGE: (errors.ConfigError, errors.InvalidArgument),
}


def exit_code_of(error: BaseException) -> int:
    """Return the exit code for `error`."""
    return next((code for code, kinds in _ERRORS_BY_CODE.items() if isinstance(error, kinds)), ERROR)
