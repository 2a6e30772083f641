"""etcd's status codes and error texts. Clients match on the texts, so they are part of the API."""

from typing import Final, NamedTuple

from grpc import StatusCode

from aegis_replication import errors


class Status(NamedTuple):
    """A gRPC status."""

    code: StatusCode
    text: str


class EtcdError(errors.AegisError):
    """Ends a call with `status`."""

    def __init__(self, status: Status) -> None:
        super().__init__(status.text)
        self.status = status


def invalid(text: str) -> Status:
    """Return the status of a malformed request."""
    return Status(StatusCode.INVALID_ARGUMENT, text)


EMPTY_KEY: Final = invalid("etcdserver: key is not provided")
KEY_NOT_FOUND: Final = invalid("etcdserver: key not found")
VALUE_PROVIDED: Final = invalid("etcdserver: value is provided")
LEASE_PROVIDED: Final = invalid("etcdserver: lease is provided")
TOO_MANY_OPERATIONS: Final = invalid("etcdserver: too many operations in txn request")
DUPLICATE_KEY: Final = invalid("etcdserver: duplicate key given in txn request")
INVALID_SORT: Final = invalid("etcdserver: invalid sort option")
REQUEST_TOO_LARGE: Final = invalid("etcdserver: request is too large")
NO_USER: Final = invalid("etcdserver: user name is empty")
WRONG_PASSWORD: Final = invalid("etcdserver: authentication failed, invalid user ID or password")
COMPACTED: Final = Status(StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION: Final = Status(StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
TTL_TOO_LARGE: Final = Status(StatusCode.OUT_OF_RANGE, "etcdserver: too large lease TTL")
LEASE_NOT_FOUND: Final = Status(StatusCode.NOT_FOUND, "etcdserver: requested lease not found")
LEASE_EXISTS: Final = Status(StatusCode.FAILED_PRECONDITION, "etcdserver: lease already exists")
AUTH_DISABLED: Final = Status(StatusCode.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
INVALID_TOKEN: Final = Status(StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token")
PERMISSION_DENIED: Final = Status(StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
NO_SPACE: Final = Status(StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
TOO_MANY_REQUESTS: Final = Status(StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
NO_LEADER: Final = Status(StatusCode.UNAVAILABLE, "etcdserver: no leader")
TIMED_OUT: Final = Status(StatusCode.UNAVAILABLE, "etcdserver: request timed out")
SESSION_EXPIRED: Final = Status(StatusCode.UNKNOWN, "mutex: session is expired")
NOT_ELECTED: Final = Status(StatusCode.UNKNOWN, "election: not leader")
NOBODY_ELECTED: Final = Status(StatusCode.UNKNOWN, "election: no leader")
NO_LEADER_KEY: Final = Status(StatusCode.UNKNOWN, '"leader" field must be provided')
RESULT_TOO_LARGE: Final = Status(
    StatusCode.RESOURCE_EXHAUSTED, "aegis: the request reads too much, and wrote nothing: use smaller ranges or a limit"
)

# The first matching row applies. "No leader" promises that a call had no effect, so an unknown outcome is a timeout.
_STATUS_BY_ERROR: Final = (
    (errors.OutcomeUnknown | errors.DeadlineExceeded | errors.NotEverywhere, TIMED_OUT),
    (errors.Overloaded, TOO_MANY_REQUESTS),
    (errors.Unavailable, NO_LEADER),
    (errors.DiskFull, NO_SPACE),
    (errors.LimitExceeded, REQUEST_TOO_LARGE),
    (errors.Compacted, COMPACTED),
    (errors.Unauthenticated, INVALID_TOKEN),
    (errors.PermissionDenied, PERMISSION_DENIED),
)


def status_of(error: errors.AegisError) -> Status:
    """Return the status that reports an error to an etcd client."""
    if isinstance(error, EtcdError):
        return error.status
    for kind, status in _STATUS_BY_ERROR:
        if isinstance(error, kind):
            return status
    is_permanent = isinstance(error, errors.InvalidArgument | errors.ConfigError)
    return Status(StatusCode.FAILED_PRECONDITION if is_permanent else StatusCode.UNAVAILABLE, f"aegis: {error}")
