"""The gateway's access to the cluster: one client for each token, in a bounded pool."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.calls import ForeignSession, ShardSplit
from aegis_replication._client.rpc.levels import ONE, QUORUM, READ_OPTIONS, ReadOptions
from aegis_replication._core.protocol import wire
from aegis_replication._gateway.feeds import RETRY_SECONDS, Feeds
from aegis_replication._gateway.schema import Proto
from aegis_replication._gateway.statuses import INVALID_TOKEN, NO_LEADER, NO_USER, TOO_MANY_REQUESTS, EtcdError
from aegis_replication.errors import (
    ConfigError,
    DeadlineExceeded,
    InvalidArgument,
    InvalidCommand,
    OutcomeUnknown,
    Refused,
    Retryable,
    Unauthenticated,
    Unavailable,
    Unusable,
)
from aegis_replication.state_machine.coordination import (
    ANY_OWNER,
    ChangePage,
    Changes,
    Grant,
    Header,
    LeaseCommand,
    Leases,
    Renew,
)
from aegis_replication.state_machine.message import Message
from aegis_replication.state_machine.txn import Txn

CLIENTS_MAX: Final = 128
_CONCURRENT_LOGINS_MAX: Final = 16  # tokens that are being verified at a time
_LEADER_READ_TIMEOUT_SECONDS: Final = 0.5  # after which a serializable read accepts any replica
_SHARDED: Final = (
    "the cluster is sharded, but the etcd API needs a single revision order over all keys: use a cluster without shards"
)


class Backend:
    """Sends the commands and queries of one user. Only this class uses the client's private methods."""

    def __init__(self, client: Client, member_id: int) -> None:
        self.client = client
        self.calls = 0  # in progress
        self.feeds = Feeds(self.read, self.poll)
        self.is_stopping = False
        self._member_id = member_id
        self._term = 0  # the highest seen
        self._lease_owner_id = ANY_OWNER

    async def verify_connection(self) -> None:
        """Raise ConfigError if the cluster is sharded, and Unauthenticated if it doesn't admit this client."""
        try:
            if await self.client.shard_map() is None:
                await self.header(is_serializable=True)
        finally:
            if self.client._dispatcher.connector.identity.is_sharded:
                raise ConfigError(_SHARDED)

    async def user(self) -> str:
        """Return the name of the client's user, or "" if the cluster has no users."""
        client = self.client
        reply = await client._dispatcher.request(
            wire.LOGIN, "log in", client._dispatcher.login.token.encode(), client._dispatcher.deadline(None)
        )
        name = msgspec.msgpack.decode(reply, type=str)
        return "" if name == "(anybody)" else name

    async def write(self, command: Any) -> Any:
        """Apply a command exactly once, and return its result."""
        return await self._unless_sharded(self.client._dispatcher.unsharded.write(command, None, self.client.timeout))

    async def write_and_settle(self, command: Any) -> Any:
        """Like `write`, but if the outcome is unknown, wait until the cluster reveals it."""
        attempt = self.write(command)
        while True:
            try:
                return await attempt
            except OutcomeUnknown as error:
                if error.settler is None or self.is_stopping:
                    raise
                attempt = _settled_result(error)

    async def read(self, query: Message, *, is_serializable: bool = False) -> Any:
        """Return the result of a linearizable query. A serializable query falls back to any replica."""
        read, seconds = self.client._dispatcher.unsharded.read, self.client.timeout
        if not is_serializable:
            return await self._unless_sharded(read(query, READ_OPTIONS[QUORUM], seconds))
        with suppress(Unavailable, DeadlineExceeded):
            return await read(query, READ_OPTIONS[QUORUM], _LEADER_READ_TIMEOUT_SECONDS)
        return await self._unless_sharded(read(query, READ_OPTIONS[ONE], seconds))

    async def poll(self, query: Changes) -> ChangePage:
        """Return the next changes from a replica that is in contact with the leader."""
        client = self.client
        reply = await self._unless_sharded(
            client._dispatcher.polls.poll(client._dispatcher.unsharded, query, client.timeout)
        )
        page: ChangePage = Changes.decode_result(reply)
        self._term = max(self._term, page.header.term)
        return page

    async def _unless_sharded[Result](self, request: Awaitable[Result]) -> Result:
        """Return the result of `request`. Raises ConfigError if it had no effect because the cluster gained shards."""
        try:
            return await request
        except ShardSplit, InvalidCommand:  # a shard doesn't know Txn
            if not self.client._dispatcher.connector.identity.is_sharded:
                raise
            raise ConfigError(_SHARDED) from None

    async def persist[Result](self, attempt: Callable[[], Awaitable[Result]], requires_leader: bool = False) -> Result:
        """Repeat an idempotent request throughout an outage. With `requires_leader`, raise EtcdError instead."""
        while True:
            try:
                return await attempt()
            except (Retryable, DeadlineExceeded, OutcomeUnknown) as error:
                if requires_leader or self.is_stopping or isinstance(error, Unusable):
                    raise EtcdError(NO_LEADER) from None
            await asyncio.sleep(RETRY_SECONDS)

    async def call_as_lease_owner(self, request: LeaseCommand | Leases) -> Any:
        """Send a request about the user's leases. A refusal tells a user who is no admin its owner id.

        The remembered id saves grants and renewals a round trip. It never proves that a lease is missing, because the
        user may have become an admin.
        """
        send = self.read if isinstance(request, Leases) else self.write
        if self._lease_owner_id != ANY_OWNER and isinstance(request, Grant | Renew):
            with suppress(ForeignSession):
                result = await send(replace(request, owner=self._lease_owner_id))
                if isinstance(request, Grant) or all(result):
                    return result
        try:
            return await send(request)
        except ForeignSession as refusal:
            self._lease_owner_id = refusal.prefix
            return await send(replace(request, owner=self._lease_owner_id))

    async def header(self, *, is_serializable: bool = False) -> Header:
        """Return the current revision, floor and term. The first call makes the cluster keep a history."""
        header: Header = (await self.read(Txn(()), is_serializable=is_serializable)).header
        return header

    async def check_leader(self) -> bool:
        """Read as a stranger, and return whether that was refused. Raises any other error.

        Only a node with a leader refuses this read to a stranger. It goes to any replica, because a stranger can't
        search for the leader.
        """
        try:
            await self.client._dispatcher.unsharded.read(Txn(()), ReadOptions(0), self.client.timeout)
        except Unauthenticated:
            return True
        return False

    def stamp(self, response: Proto, header: Header, revision: int | None = None) -> Proto:
        """Fill in the header of a response, and return the response. `revision` overrides that of `header`."""
        stamped = response.header
        stamped.cluster_id, stamped.member_id = self.client._dispatcher.connector.identity.cluster_id, self._member_id
        stamped.revision = header.revision if revision is None else revision
        stamped.raft_term = self._term = max(self._term, header.term)
        return response


class BackendPool:
    """The backends by token. `connect` returns a new client for a token; "" stands for an anonymous caller."""

    def __init__(self, connect: Callable[[str], Client], member_id: int) -> None:
        self._connect, self._member_id = connect, member_id
        self._pool: dict[str, Backend] = {}  # the least recently used comes first
        self._login_slots = asyncio.Semaphore(_CONCURRENT_LOGINS_MAX)
        self._stranger: Backend | None = None  # anonymous, and kept although the cluster refuses it

    @asynccontextmanager
    async def use(self, token: str) -> AsyncIterator[Backend]:
        """Provide the backend of a token for one call. A backend that the cluster refuses is discarded."""
        backend, is_anonymous = None, not token
        try:
            if token not in self._pool:
                token = await self._open_for_token(token)
            backend = self._pool[token] = self._pool.pop(token)
            backend.calls += 1
            if len(self._pool) > CLIENTS_MAX:
                await self._evict(token)
            yield backend
        except Refused as error:  # the token was revoked, or the cluster was restored under a new id
            if backend is not None and self._pool.get(token) is backend:
                del self._pool[token]
            if isinstance(error, Unauthenticated) and is_anonymous:
                raise EtcdError(NO_USER) from None
            raise
        finally:
            if backend is not None:
                backend.calls -= 1
                if not backend.calls and self._pool.get(token) is not backend:
                    await backend.client.close()

    @property
    def has_checked_leader(self) -> bool:
        """Whether `check_leader` has been needed for this cluster."""
        return self._stranger is not None

    async def check_leader(self) -> bool:
        """Do as `Backend.check_leader`, as an anonymous caller."""
        backend = self._stranger = self._stranger or Backend(self._connect(""), self._member_id)
        try:
            return await backend.check_leader()
        except Refused:  # the cluster was restored under a new id
            if self._stranger is backend:
                self._stranger = None
                await backend.client.close()
            raise

    async def _open_for_token(self, token: str) -> str:
        """Open a backend, and return its token. A cluster without users ignores a token that can't be sent to it."""
        try:
            await self._open(token)
        except (InvalidArgument, Refused) as error:
            if not token or isinstance(error, Unauthenticated):
                raise
            try:
                await self._open("")
            except Unauthenticated:
                raise (EtcdError(INVALID_TOKEN) if isinstance(error, InvalidArgument) else error) from None
            return ""
        return token

    async def _open(self, token: str) -> None:
        """Add a backend to the pool after verifying it, so that wrong tokens never displace those of users."""
        async with self._login_slots:
            while token not in self._pool:
                backend = Backend(self._connect(token), self._member_id)
                try:
                    await backend.verify_connection()
                    self._pool.setdefault(token, backend)
                finally:
                    if self._pool.get(token) is not backend:
                        await backend.client.close()

    async def _evict(self, newest: str) -> None:
        """Close the backend that has been idle longest. If none is idle, refuse the token `newest`."""
        evicted = self._pool.pop(next((token for token, each in self._pool.items() if not each.calls), newest))
        if evicted.calls:
            raise EtcdError(TOO_MANY_REQUESTS)
        await evicted.client.close()

    async def close(self) -> None:
        """Close all clients."""
        while self._pool:
            _, backend = self._pool.popitem()
            backend.is_stopping = True
            await backend.client.close()
        if self._stranger is not None:
            await self._stranger.client.close()


async def _settled_result(error: OutcomeUnknown) -> Any:
    """Return the result of a write whose reply was late. Raises EtcdError if it was not applied."""
    settled = await error.settle()
    if not settled.is_applied:
        raise EtcdError(NO_LEADER)
    return settled.result
