"""The client of a shared directory."""

import contextlib
from typing import Self

from aegis_replication._base.forks import notice_fork
from aegis_replication._base.ids import NodeId
from aegis_replication._base.short_paths import move_to_loop
from aegis_replication._client.client import Client
from aegis_replication._client.rpc.address_book import AddressBook
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._client.sharding.shards import ShardedRouter
from aegis_replication._client.sharing.dialer import SharedDialer
from aegis_replication._client.sharing.wishes import Wishes, own_code
from aegis_replication.errors import AegisError, Unavailable, Unusable


class SharedClient(Client):
    """A client of the node `node`, which `dialer` starts when it is needed."""

    def __init__(self, dialer: SharedDialer, node: NodeId, timeout: float, token: str) -> None:
        Client.__init__(self, dialer, [node], login=Login(token, insecure=True), timeout=timeout, on_close=dialer.leave)
        self._dialer, self._closes_when_collected = dialer, True

    def _assemble(self, addresses: AddressBook) -> None:
        """Make the connections and sessions, also in a forked child, and let the dialer use them."""
        super()._assemble(addresses)
        dialer = self._connector.dialer
        assert isinstance(dialer, SharedDialer), "a shared client with another dialer"
        dialer.identity, dialer.on_failed = self._connector.identity, self._exchange.fail_unsent

    async def _route(self, request: object, timeout: float | None) -> tuple[ShardedRouter, float]:
        """Route as any client does. The first call waits for the node's start, which may load a large state.

        So does a call after a failed start, in order to raise the cause.
        """
        notice_fork()
        if (self._key_router is None or self._dialer.failure is not None) and not self._exchange.is_closed:
            await move_to_loop()
            try:
                await self._dialer.ensure_node()
            except Unavailable as error:  # a paused or killed node is retried until the call's timeout
                if isinstance(error, Unusable):
                    raise
        try:
            return await super()._route(request, timeout)
        except Unavailable as error:
            if (failure := self._dialer.failure) is not None and str(failure) not in str(error):
                error.args = (f"{error}. Before that, {failure}",)
            raise


class _CommandClient(SharedClient):
    """The client of one `aegis` command."""

    async def __aenter__(self) -> Self:
        """Wait for the node's start, which may take longer than a request's timeout. A request reports its failure."""
        with contextlib.suppress(AegisError):
            await self._dialer.ensure_node()
        return self


def client_of(root: str, node: NodeId, cluster: str, timeout: float, token: str) -> Client:
    """Return a client of an existing shared directory, which takes a running node as it is."""
    return _CommandClient(SharedDialer(root, Wishes(code=own_code()), cluster, creates=False), node, timeout, token)
