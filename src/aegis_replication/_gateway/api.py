"""The table of etcd's methods, and their dispatch under the caller's identity."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from grpc import StatusCode

from aegis_replication._gateway import kv, leases, locks, members, statuses, watches
from aegis_replication._gateway.backend import Backend, BackendPool
from aegis_replication._gateway.budget import Budget, Share
from aegis_replication._gateway.schema import PACKAGE, Proto, Stream, pb
from aegis_replication._gateway.statuses import EtcdError, Status, status_of
from aegis_replication.errors import AegisError

# The first row whose word occurs in an unknown gRPC method or JSON path applies.
_UNIMPLEMENTED_ADVICE: Final = {
    "auth": "use `aegis auth`",
    "member": "use `aegis node`",
    "snapshot": "use `aegis backup`",
    "leader": "use `aegis cluster transfer-leader`",
    "defragment": "nodes reclaim space automatically; see `aegis status`",
    "hash": "replicas compare their states automatically; see `aegis status`",
    "": "see `aegis --help`",
}
_CONCURRENCY_PACKAGES: Final = {"Lock": "v3lockpb", "Election": "v3electionpb"}


class Method(NamedTuple):
    """A method of the API. `serve` takes a Backend, and a request, or a Stream if the method `is_stream`."""

    name: str  # in gRPC, without the package
    path: str  # in JSON, without the version
    request: Any
    serve: Callable[..., Awaitable[Any]]
    is_stream: bool = False
    returns_ranges: bool = False  # whether `serve` also takes the call's Share

    @property
    def package(self) -> str:
        """The protobuf package of the method's service."""
        return _CONCURRENCY_PACKAGES.get(self.name.partition("/")[0], PACKAGE)


class Api:
    """Serves the methods for both protocols. `urls` are those of all gateways."""

    def __init__(self, backends: BackendPool, urls: Sequence[str]) -> None:
        self._backends, self._urls = backends, urls
        self.budget = Budget()
        self.methods = (
            Method("KV/Range", "kv/range", pb.RangeRequest, kv.get_range, returns_ranges=True),
            Method("KV/Put", "kv/put", pb.PutRequest, kv.put),
            Method("KV/DeleteRange", "kv/deleterange", pb.DeleteRangeRequest, kv.delete_range, returns_ranges=True),
            Method("KV/Txn", "kv/txn", pb.TxnRequest, kv.transact, returns_ranges=True),
            Method("KV/Compact", "kv/compaction", pb.CompactionRequest, kv.compact),
            Method("Watch/Watch", "watch", pb.WatchRequest, watches.watch, True),
            Method("Lease/LeaseGrant", "lease/grant", pb.LeaseGrantRequest, leases.grant),
            Method("Lease/LeaseRevoke", "lease/revoke", pb.LeaseRevokeRequest, leases.revoke),
            Method("Lease/LeaseKeepAlive", "lease/keepalive", pb.LeaseKeepAliveRequest, leases.keep_alive, True),
            Method("Lease/LeaseTimeToLive", "lease/timetolive", pb.LeaseTimeToLiveRequest, leases.time_to_live),
            Method("Lease/LeaseLeases", "lease/leases", pb.LeaseLeasesRequest, leases.list_leases),
            Method(
                "Cluster/MemberList", "cluster/member/list", pb.MemberListRequest, partial(members.list_members, urls)
            ),
            Method("Maintenance/Status", "maintenance/status", pb.StatusRequest, partial(members.report_status, urls)),
            Method("Maintenance/Alarm", "maintenance/alarm", pb.AlarmRequest, members.list_alarms),
            Method("Auth/Authenticate", "auth/authenticate", pb.AuthenticateRequest, _authenticate),
            Method("Auth/AuthStatus", "auth/status", pb.AuthStatusRequest, _auth_status),
            Method("Lock/Lock", "lock/lock", pb.LockRequest, locks.lock),
            Method("Lock/Unlock", "lock/unlock", pb.UnlockRequest, locks.unlock),
            Method("Election/Campaign", "election/campaign", pb.CampaignRequest, locks.campaign),
            Method("Election/Proclaim", "election/proclaim", pb.ProclaimRequest, locks.proclaim),
            Method("Election/Leader", "election/leader", pb.LeaderRequest, locks.get_leader),
            Method("Election/Observe", "election/observe", pb.LeaderRequest, locks.observe, True),
            Method("Election/Resign", "election/resign", pb.ResignRequest, locks.resign),
        )

    async def call(self, method: Method, token: str, request: Proto, share: Share) -> Proto:
        """Serve a unary call with the rights of `token`. Raises AegisError.

        `share` is a new one of `budget`. The caller releases it once the response is sent, or the call has failed.
        """
        is_login = method.serve is _authenticate
        try:
            async with self._backends.use(request.password if is_login else token) as backend:
                if method.returns_ranges:
                    return await method.serve(backend, request, share)
                return await method.serve(backend, request)
        except AegisError as error:
            status = status_of(error)
            if is_login and status in (statuses.INVALID_TOKEN, statuses.NO_USER):
                raise EtcdError(statuses.WRONG_PASSWORD if await self.has_users() else statuses.AUTH_DISABLED) from None
            if method.request is pb.MemberListRequest and status == statuses.NO_USER:
                return members.describe_members(self._urls)  # clients discover the members before they log in
            if method.package != PACKAGE and status.code != StatusCode.UNAVAILABLE:
                raise EtcdError(Status(StatusCode.UNKNOWN, status.text)) from None  # as etcd's own client reports it
            raise

    async def stream(self, method: Method, token: str, stream: Stream) -> None:
        """Serve a streaming call with the rights of `token`. Raises the first error of the call's tasks."""
        async with self._backends.use(token) as backend:
            try:
                await method.serve(backend, stream)
            except ExceptionGroup as group:
                raise group.exceptions[0] from None

    async def has_users(self, *, is_serializable: bool = False) -> bool:
        """Read as an anonymous caller, and return whether the cluster demands a user. Raises any other error."""
        try:
            async with self._backends.use("") as backend:
                await backend.header(is_serializable=is_serializable)
        except EtcdError as error:
            if error.status != statuses.NO_USER:
                raise
            return True
        return False

    async def check_health(self, *, is_serializable: bool = False) -> None:
        """Raise the error of a read, if the cluster can't serve one."""
        if not is_serializable and self._backends.has_checked_leader and await self._backends.check_leader():
            return  # one refusal must do, because the nodes delay each
        if await self.has_users(is_serializable=is_serializable) and not is_serializable:
            await self._backends.check_leader()


def unimplemented_status(path: str) -> Status:
    """Return the status of an unknown method. Its text names the command to use instead."""
    advice = next(text for word, text in _UNIMPLEMENTED_ADVICE.items() if word in path.lower())
    return Status(StatusCode.UNIMPLEMENTED, f"aegis: the etcd gateway doesn't serve {path[:100]!a}: {advice}")


async def _authenticate(backend: Backend, request: Proto) -> Proto:
    """Serve Authenticate. The password is the user's token, and is returned as the token, which all gateways accept."""
    user = await backend.user()
    if not user or user != request.name:
        raise EtcdError(statuses.WRONG_PASSWORD if user else statuses.AUTH_DISABLED)
    return backend.stamp(pb.AuthenticateResponse(token=request.password), await backend.header())


async def _auth_status(backend: Backend, request: Proto) -> Proto:
    """Serve AuthStatus. Tokens don't depend on a revision of the users, so it is always the first."""
    response = pb.AuthStatusResponse(enabled=bool(await backend.user()), authRevision=1)
    return backend.stamp(response, await backend.header())
