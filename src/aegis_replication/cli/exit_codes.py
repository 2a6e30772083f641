"""The exit codes of `aegis`. Scripts rely on them, so they never change."""

from typing import Final

from aegis_replication.errors import (
    AegisError,
    ChangeRefused,
    Compacted,
    ConfigError,
    DeadlineExceeded,
    InvalidArgument,
    LeaseLost,
    NotAcquired,
    NotEverywhere,
    OutcomeUnknown,
    PermissionDenied,
    Retryable,
    SessionExpired,
    Unauthenticated,
    UnknownMember,
)

OK: Final = 0
ERROR: Final = 1
USAGE: Final = 2
UNAVAILABLE: Final = 3
NOT_FOUND: Final = 4
CONFLICT: Final = 5
OUTCOME_UNKNOWN: Final = 6
UNHEALTHY: Final = 7
NOT_ALLOWED: Final = 8
CANNOT_RUN: Final = 126
NO_SUCH_PROGRAM: Final = 127
INTERRUPTED: Final = 130
BROKEN_PIPE: Final = 141
"""The code that a shell reports for a process killed by SIGPIPE."""


class NotFound(AegisError):
    """The key or member that a command names doesn't exist."""


class Conflict(AegisError):
    """The state isn't what the caller expected; nothing was changed."""


class StillInProgress(AegisError):
    """Waiting for a change timed out; the change continues in the background."""


class Unhealthy(AegisError):
    """The cluster is reachable but unhealthy."""


# The first match wins.
_EXIT_CODE_BY_ERROR: Final = (
    (NotFound, NOT_FOUND),
    (Conflict, CONFLICT),
    (Compacted, CONFLICT),
    (LeaseLost, CONFLICT),
    (NotAcquired, CONFLICT),
    (UnknownMember, NOT_FOUND),
    (ChangeRefused, CONFLICT),
    (Unauthenticated, NOT_ALLOWED),
    (PermissionDenied, NOT_ALLOWED),
    (Unhealthy, UNHEALTHY),
    (StillInProgress, OUTCOME_UNKNOWN),
    (OutcomeUnknown, OUTCOME_UNKNOWN),
    (SessionExpired, OUTCOME_UNKNOWN),
    (NotEverywhere, OUTCOME_UNKNOWN),
    (Retryable, UNAVAILABLE),
    (DeadlineExceeded, UNAVAILABLE),
    (ConfigError, USAGE),
    (InvalidArgument, USAGE),
)


def exit_code_of(error: BaseException) -> int:
    """Return the exit code for `error`."""
    for kind, code in _EXIT_CODE_BY_ERROR:
        if isinstance(error, kind):
            return code
    return ERROR
