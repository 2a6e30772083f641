"""Ask a cluster for its name and whether it is sharded. A joining node needs both to create its directory."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol import wire
from aegis_replication.errors import AegisError, Refused
from aegis_replication.transport.client_connection import connect_tcp
from aegis_replication.transport.kinds import TransportKind, dialed_by
from aegis_replication.transport.tls import Credentials

log = logging.getLogger("aegis.node")

_ATTEMPT_TIMEOUT_SECONDS: Final = 3.0  # in the first round; doubled in each later one, since the cluster may be distant
_ATTEMPT_TIMEOUT_SECONDS_MAX: Final = 12.0
_RETRY_PAUSE_SECONDS: Final = 0.5


async def greet_cluster(
    node: NodeId,
    cluster: str,
    addresses: Sequence[str],
    credentials: Credentials | None = None,
    kind: TransportKind = "tcp",
) -> wire.Hello:
    """Return the handshake of a node that serves clients at one of `addresses`. Retries until a node answers.

    If `cluster` is empty, a cluster of any name is accepted. Raises Refused if all addresses refuse this node, for
    example because they are peer ports or belong to another cluster.
    """
    hello = wire.Hello("client", wire.PROTOCOL_LOWEST, wire.PROTOCOL_HIGHEST, cluster=cluster)
    logged = ""
    seconds = _ATTEMPT_TIMEOUT_SECONDS
    while True:
        errors: list[AegisError] = []
        for address in addresses:
            try:
                connection = await connect_tcp(
                    address,
                    hello,
                    timeout=seconds,
                    on_replies=lambda _: None,
                    on_lost=lambda _: None,
                    credentials=credentials,
                    kind=dialed_by(kind),
                )
            except AegisError as error:
                errors.append(error)
            else:
                connection.close()
                return connection.hello
        reasons = "; ".join(map(str, errors))
        if all(isinstance(error, Refused) for error in errors):
            raise Refused(f"{node} can't join: {reasons}")
        if reasons != logged:
            logged = reasons
            log.warning("node=%s: not a member yet, waiting for the cluster to respond: %s", node, reasons)
        seconds = min(2 * seconds, _ATTEMPT_TIMEOUT_SECONDS_MAX)
        await asyncio.sleep(_RETRY_PAUSE_SECONDS)
