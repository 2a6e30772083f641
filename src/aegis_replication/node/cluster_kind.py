"""Asking a cluster whether it is sharded. A node that joins it has to know that before it makes its directory."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from aegis_replication import wire
from aegis_replication.errors import AegisError
from aegis_replication.ids import NodeId
from aegis_replication.transport.client_connection import connect_tcp
from aegis_replication.transport.kinds import TransportKind, dialed_by
from aegis_replication.transport.tls import Credentials

log = logging.getLogger("aegis.node")

_ATTEMPT_SECONDS: Final = 3.0
_PAUSE_SECONDS: Final = 0.5


async def ask_if_sharded(
    node: NodeId,
    cluster: str,
    addresses: Sequence[str],
    credentials: Credentials | None = None,
    kind: TransportKind = "tcp",
) -> bool:
    """Return whether the cluster that serves clients at `addresses` is sharded. Asks until one of its nodes answers."""
    hello = wire.Hello("client", wire.PROTOCOL_LOWEST, wire.PROTOCOL_HIGHEST, cluster=cluster)
    logged: list[str] = []
    while True:
        errors = []
        for address in addresses:
            try:
                connection = await connect_tcp(
                    address,
                    hello,
                    timeout=_ATTEMPT_SECONDS,
                    on_replies=lambda _: None,
                    on_lost=lambda _: None,
                    credentials=credentials,
                    kind=dialed_by(kind),
                )
            except AegisError as error:
                errors.append(str(error))
            else:
                connection.close()
                return connection.hello.is_sharded
        if errors != logged:
            logged = errors
            log.warning("node=%s: not a member yet, waits for the cluster to answer: %s", node, "; ".join(errors))
        await asyncio.sleep(_PAUSE_SECONDS)
