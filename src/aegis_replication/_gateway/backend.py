"""The gateway's access to the cluster: one client for each token, in a bounded pool."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.calls import ForeignSession
from aegis_replication._client.rpc.levels import ONE, QUORUM, READINGS
from aegis_replication._core.protocol import wire
from aegis_replication._gateway.feeds import Feeds
from aegis_replication._gateway.schema import Proto
from aegis_replication._gateway.statuses import INVALID_TOKEN, NO_USER, TOO_MANY_REQUESTS, EtcdError
from aegis_replication.errors import (
    ConfigError,
    DeadlineExceeded,
    InvalidArgument,
    Refused,
    Unauthenticated,
    Unavailable,
)
from aegis_replication.state_machine.coordination import ANY_OWNER, ChangePage, Changes, Header, LeaseCommand, Leases
from aegis_replication.state_machine.message import Message
from aegis_replication.state_machine.txn import Txn

CLIENTS_MAX: Final = 128
_LOGINS_MAX: Final = 16  # tokens that are being verified at a time
_LEADER_SECONDS: Final = 0.5  # after which a serializable read accepts any replica


class Backend:
    """Sends the commands and queries of one user. Only this class uses the client's private methods."""

    def __init__(self, client: Client, member_id: int) -> None:
        self.client = client
        self.calls = 0  # in progress
        self.feeds = Feeds(self.read, self.poll)
        self._member_id = member_id
        self._term = 0  # the highest seen
        self._owner = ANY_OWNER

    async def verify(self) -> None:
        """Raise ConfigError if the cluster is sharded, and Unauthenticated if it doesn't admit this client."""
        try:
            if await self.client.shard_map() is None:
                await self.header(is_serializable=True)
        finally:
            if self.client._connector.identity.is_sharded:
                raise ConfigError(
                    "the cluster is sharded, but the etcd API needs a single revision order over all keys: use a "
                    "cluster without [sharding]"
                )

    async def user(self) -> str:
        """Return the name of the client's user, or "" if the cluster has no users."""
        client = self.client
        reply = await client._request(wire.LOGIN, "log in", client._login.token.encode(), client._deadline(None))
        name = msgspec.msgpack.decode(reply, type=str)
        return "" if name == "(anybody)" else name

    async def write(self, command: Any) -> Any:
        """Apply a command exactly once, and return its result."""
        return await self.client._write(command, None, None)

    async def read(self, query: Message, *, is_serializable: bool = False) -> Any:
        """Return the result of a linearizable query. A serializable query falls back to any replica."""
        ask, decode, seconds = self.client._home.ask, type(query).decode_result, self.client.timeout
        if not is_serializable:
            return decode(await ask(query, READINGS[QUORUM], seconds))
        with suppress(Unavailable, DeadlineExceeded):
            return decode(await ask(query, READINGS[QUORUM], _LEADER_SECONDS))
        return decode(await ask(query, READINGS[ONE], seconds))

    async def poll(self, query: Changes) -> ChangePage:
        """Return the next changes from a replica that is in contact with the leader."""
        client = self.client
        page: ChangePage = Changes.decode_result(await client._polls.poll(client._home, query, client.timeout))
        self._term = max(self._term, page.header.term)
        return page

    async def as_owner(self, request: LeaseCommand | Leases) -> Any:
        """Send a request about the user's leases. The first refusal tells a user who is no admin its owner id."""
        send = self.read if isinstance(request, Leases) else self.write
        try:
            return await send(replace(request, owner=self._owner))
        except ForeignSession as refusal:
            self._owner = refusal.prefix
            return await send(replace(request, owner=self._owner))

    async def header(self, *, is_serializable: bool = False) -> Header:
        """Return the current revision, floor and term. The first call makes the cluster keep a history."""
        header: Header = (await self.read(Txn(()), is_serializable=is_serializable)).header
        return header

    def stamp(self, response: Proto, header: Header, revision: int | None = None) -> Proto:
        """Fill in the header of a response, and return the response. `revision` overrides that of `header`."""
        stamped = response.header
        stamped.cluster_id, stamped.member_id = self.client._connector.identity.cluster_id, self._member_id
        stamped.revision = header.revision if revision is None else revision
        stamped.raft_term = self._term = max(self._term, header.term)
        return response


class Backends:
    """The backends by token. `connect` returns a new client for a token; "" stands for an anonymous caller."""

    def __init__(self, connect: Callable[[str], Client], member_id: int) -> None:
        self._connect, self._member_id = connect, member_id
        self._pool: dict[str, Backend] = {}  # the least recently used comes first
        self._logins = asyncio.Semaphore(_LOGINS_MAX)

    @asynccontextmanager
    async def use(self, token: str) -> AsyncIterator[Backend]:
        """Provide the backend of a token for one call. A backend that the cluster refuses is discarded."""
        backend = None
        try:
            backend = self._pool[token] = self._pool.pop(token) if token in self._pool else await self._open(token)
            backend.calls += 1
            if len(self._pool) > CLIENTS_MAX:
                await self._evict(token)
            yield backend
        except Refused as error:  # the token was revoked, or the cluster was restored under a new id
            if backend is not None and self._pool.get(token) is backend:
                del self._pool[token]
            if isinstance(error, Unauthenticated) and not token:
                raise EtcdError(NO_USER) from None
            raise
        finally:
            if backend is not None:
                backend.calls -= 1
                if not backend.calls and self._pool.get(token) is not backend:
                    await backend.client.close()

    async def _open(self, token: str) -> Backend:
        """Return a verified backend, so that wrong tokens never displace those of users."""
        async with self._logins:
            while token not in self._pool:
                try:
                    backend = Backend(self._connect(token), self._member_id)
                except InvalidArgument:
                    if token:
                        raise EtcdError(INVALID_TOKEN) from None
                    raise
                try:
                    await backend.verify()
                    self._pool.setdefault(token, backend)
                finally:
                    if self._pool.get(token) is not backend:
                        await backend.client.close()
            return self._pool[token]

    async def _evict(self, newest: str) -> None:
        """Close the backend that has been idle longest. If none is idle, refuse the token `newest`."""
        evicted = self._pool.pop(next((token for token, each in self._pool.items() if not each.calls), newest))
        if evicted.calls:
            raise EtcdError(TOO_MANY_REQUESTS)
        await evicted.client.close()

    async def close(self) -> None:
        """Close all clients."""
        while self._pool:
            await self._pool.popitem()[1].client.close()
