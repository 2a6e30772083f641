"""The exit codes of `aegis`. Scripts rely on them, so they never change."""

from typing import Final

from aegis_replication.errors import (
    AegisError,
    ChangeRefused,
    ConfigError,
    DeadlineExceeded,
    InvalidArgument,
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
INTERRUPTED: Final = 130
BROKEN_PIPE: Final = 141
"""What a shell reports of a program that SIGPIPE ended."""


class NotFound(AegisError):
    """The key or member that a command names doesn't exist."""


class Conflict(AegisError):
    """The state isn't what the caller expected; nothing was changed."""


class UnderWay(AegisError):
    """A change has begun, wasn't over in time, and goes on by itself."""


class Unhealthy(AegisError):
    """The cluster answers, and something is wrong with it."""


# The first that fits counts.
_CODES: Final = (
    (NotFound, NOT_FOUND),
    (Conflict, CONFLICT),
    (UnknownMember, NOT_FOUND),
    (ChangeRefused, CONFLICT),
    (Unauthenticated, NOT_ALLOWED),
    (PermissionDenied, NOT_ALLOWED),
    (Unhealthy, UNHEALTHY),
    (UnderWay, OUTCOME_UNKNOWN),
    (OutcomeUnknown, OUTCOME_UNKNOWN),
    (SessionExpired, OUTCOME_UNKNOWN),
    (NotEverywhere, OUTCOME_UNKNOWN),
    (Retryable, UNAVAILABLE),
    (DeadlineExceeded, UNAVAILABLE),
    (ConfigError, USAGE),
    (InvalidArgument, USAGE),
)


def ending_of(error: BaseException) -> int:
    """Return the exit code for `error`."""
    for kind, code in _CODES:
        if isinstance(error, kind):
            return code
    return ERROR
