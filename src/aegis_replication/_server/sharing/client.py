"""The client of a shared directory."""

import contextlib

from aegis_replication._base.forks import notice_fork
from aegis_replication._base.ids import NodeId
from aegis_replication._base.short_paths import move_to_loop
from aegis_replication._client.client import Client
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._client.sharding.shards import ShardedRouter
from aegis_replication._server.sharing.dialer import SharedDialer, no_database_error
from aegis_replication._server.sharing.wishes import Wishes, own_code
from aegis_replication.config.remembered import stored_identity
from aegis_replication.errors import Unavailable
from aegis_replication.storage.directory import absolute_path


class SharedClient(Client):
    """A client of the node `node`, which `dialer` starts when it is needed."""

    _closes_when_collected = True

    def __init__(self, dialer: SharedDialer, node: NodeId, timeout: float, token: str) -> None:
        Client.__init__(self, dialer, [node], login=Login(token, insecure=True), timeout=timeout, on_close=dialer.leave)
        self._dialer = dialer

    async def _route(self, request: object, timeout: float | None) -> tuple[ShardedRouter, float]:
        """Route as any client does. The first call waits for the node's start, which may load a large state.

        So does a call after a failed start, in order to raise the cause.
        """
        notice_fork()
        if (self._key_router is None or self._dialer.failure is not None) and not self._exchange.is_closed:
            await move_to_loop()
            with contextlib.suppress(Unavailable):  # a paused or killed node is retried until the call's timeout
                await self._dialer.ensure_node()
        try:
            return await super()._route(request, timeout)
        except Unavailable as error:
            if (failure := self._dialer.failure) is not None and str(failure) not in str(error):
                error.args = (f"{error}. Before that, {failure}",)
            raise


def client_of(directory: str, cluster: str, timeout: float, token: str) -> Client:
    """Return a client of an existing shared directory, which takes the running node as it is."""
    root = absolute_path(directory)
    if (identity := stored_identity(root)) is None:
        raise no_database_error(root)
    dialer = SharedDialer(root, Wishes(code=own_code()), cluster, creates=False)
    return SharedClient(dialer, identity.node, timeout, token)
