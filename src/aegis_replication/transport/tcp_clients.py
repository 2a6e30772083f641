"""The port for clients over TCP: it counts connections and keeps their number within limits."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from aegis_replication._base.descriptors import descriptors_max
from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.protocol.wire import (
    REPORTS_ORIGIN,
    Hello,
    Request,
    encode_origin_notice,
    encode_settings_notice,
    with_settings,
    with_shards,
)
from aegis_replication.transport.accepted_client import AcceptedClient, PortLimits
from aegis_replication.transport.base import ClientHandler, ClientReadHandler, Origin
from aegis_replication.transport.handshake import fit_hello
from aegis_replication.transport.kinds import TransportKind
from aegis_replication.transport.large_requests import LargeRequests
from aegis_replication.transport.listening import Port, listen
from aegis_replication.transport.reporting import Reporter
from aegis_replication.transport.sockets import wait_for_event
from aegis_replication.transport.tls import Credentials
from aegis_replication.transport.tls_layer import subject_error_of, with_tls

DESCRIPTORS_KEPT: Final = 128  # open files that are left for peers, the log and snapshots
# Strangers can hold so many more: clients that wait for their refusal, callers of the port for peers, and of HTTP.
DESCRIPTORS_OF_STRANGERS: Final = 64 + 64 + 80
SURPLUS_MAX: Final = 64  # callers above the limits that are told so at a time; the others are closed silently

_PORT_LIMITS: Final = PortLimits()


def port_limits(uncommitted_bytes_max: int, **others: int) -> PortLimits:
    """Return the limits for a node that refuses commands beyond `uncommitted_bytes_max`.

    They keep it from reading large requests that it would refuse. `others` set further fields of PortLimits.
    """
    fitting = min(_PORT_LIMITS.large_request_bytes, uncommitted_bytes_max // 2)
    return msgspec.structs.replace(_PORT_LIMITS, large_request_bytes=fitting, **others)


class PortStatistics(msgspec.Struct, frozen=True):
    """The counters of a client port."""

    connections: int  # now, after their handshake
    accepted: int
    refused: int  # told why in the handshake
    surplus: int  # above a limit
    garbage: int  # closed for malformed data
    late: int  # closed by a deadline: handshake, packet, idle
    stalled: int  # closed because replies weren't read


class TcpClientPort:
    """A `ClientPort` over TCP.

    `own` identifies the node and its cluster, and holds the limits that are reported to clients. `listen` is
    "host:port", or a port that is already bound.
    """

    kind: TransportKind = "tcp"  # of the clients that are served
    descriptors_each = 1  # that a connection takes

    def __init__(
        self,
        own: Hello,
        *,
        listen: str | Port,
        peer_address: str = "",
        limits: PortLimits = _PORT_LIMITS,
        credentials: Credentials | None = None,
    ) -> None:
        self.own = fit_hello(msgspec.structs.replace(own, role="client", commands=b""))
        self.limits = limits
        self.address = listen if isinstance(listen, str) else listen.address  # the bound address, once started
        self.peer_address = peer_address  # for a peer that comes here by mistake
        self.counts: Counter[str] = Counter()
        self.handler: ClientHandler
        self.on_read: Callable[[int, Sequence[Request]], None]
        self.report: Reporter
        self.connections: dict[int, AcceptedClient] = {}  # by number, after their handshake
        self.open_connections: set[AcceptedClient] = set()  # also those that shake hands still, or are turned away
        self.surplus_now = 0  # how many of these are above a limit, and wait to be told so
        self.large = LargeRequests(limits.large_request_bytes)
        self._connections_per_address: Counter[str] = Counter()
        self._all_closed = asyncio.Event()
        self._all_closed.set()
        self.credentials = credentials
        self._listen_address = listen
        self._port: Port | None = None  # while it accepts connections
        self._timer: asyncio.TimerHandle | None = None
        self._next_connection_number = 1

    async def start(self, handler: ClientHandler) -> None:
        """Listen. Raises ConfigError when this node can't listen at its address."""
        loop = asyncio.get_running_loop()
        self.handler = handler
        self.on_read = handler.on_client_read if isinstance(handler, ClientReadHandler) else handler.on_requests
        self.report = Reporter(f"node={self.own.node} port=clients", loop.time)
        accept = with_tls(partial(AcceptedClient, self), self.credentials, self.on_stranger)
        self._port = await listen(accept, self._listen_address, what="client address", backlog=1024)
        self.address = self._port.address
        self._timer = loop.call_later(1.0, self._check_deadlines, loop)

    def set_cluster_origin(self, origin: int) -> None:
        """Report the cluster id to clients, including connected ones; 0: not known yet."""
        if origin != self.own.origin:
            for connection in [*self.connections.values()]:
                if connection.features & REPORTS_ORIGIN:
                    connection.reply(encode_origin_notice(origin), 0)
        self.own = msgspec.structs.replace(self.own, origin=origin, features=self.own.features | REPORTS_ORIGIN)

    def set_settings(self, settings: ClusterSettings) -> None:
        """Apply the node's effective settings, and report them to clients, including connected ones."""
        self.own = with_settings(self.own, settings)
        notice = encode_settings_notice(self.own)
        for connection in self.open_connections:
            connection.allow_request_bytes(self.own.limits.request_bytes)
        for connection in [*self.connections.values()]:
            if connection.features & REPORTS_ORIGIN:
                connection.reply(notice, 0)

    def set_sharded(self) -> None:
        """Announce shards in later handshakes, and close all connections, whose clients expect a single group."""
        self.own = with_shards(self.own)
        for connection in [*self.connections.values()]:
            connection.close()

    def origin(self, connection: int) -> Origin:
        """Return where an open connection comes from."""
        found = self.connections.get(connection)
        return (
            Origin("?") if found is None else Origin(found.remote, found.certified, subject_error_of(found.transport))
        )

    def reply(self, connection: int, packets: bytes, count: int = 1) -> None:
        """Send `count` reply packets to a client in one write. They are dropped if the client has disconnected."""
        found = self.connections.get(connection)
        if found is not None:
            found.reply(packets, count)

    def statistics(self) -> PortStatistics:
        """Return the current counters."""
        counts = {name: self.counts[name] for name in PortStatistics.__struct_fields__ if name != "connections"}
        return PortStatistics(connections=len(self.connections), **counts)

    async def stop(self) -> None:
        """Stop listening, and close all connections."""
        if self._timer is not None:
            self._timer.cancel()
        self.large.stop()
        if self._port is None:
            return
        self._port.close()
        self._port = None
        for connection in list(self.open_connections):
            connection.close()
        await wait_for_event(self._all_closed, 1.0)
        for connection in list(self.open_connections):
            connection.transport.abort()
        await asyncio.sleep(0)

    @property
    def is_open(self) -> bool:
        """Whether the port accepts connections."""
        return self._port is not None

    def check_deadlines(self) -> None:
        """Close the connections whose deadlines have passed. Called once a second.

        Time is measured by counting these calls, so a pause of this process doesn't make all connections time out.
        """
        for connection in list(self.open_connections):
            connection.check_deadlines()

    def _check_deadlines(self, loop: asyncio.AbstractEventLoop) -> None:
        """Check the deadlines, and come back in a second."""
        self.check_deadlines()
        self._timer = loop.call_later(1.0, self._check_deadlines, loop)

    # --- connection callbacks ---

    def on_connected(self, connection: AcceptedClient) -> str:
        """Count a connection. Returns why it is one too many; "" when it isn't."""
        surplus = self._over_limit_reason(connection.remote)
        self.open_connections.add(connection)
        self._all_closed.clear()
        if not surplus:
            self._connections_per_address[connection.remote] += 1
            return ""
        self.surplus_now += 1
        self.counts["surplus"] += 1
        self.report.log_if_changed("surplus", f"rejected {connection.remote}: {surplus}")
        if self.surplus_now > SURPLUS_MAX:
            connection.close()
        return surplus

    def _over_limit_reason(self, address: str) -> str:
        """Return why one more connection from `address` is too many; "" when it isn't."""
        free = descriptors_max() - DESCRIPTORS_KEPT
        fitting = max(free // 2, free - DESCRIPTORS_OF_STRANGERS) // self.descriptors_each
        connections_max = min(self.limits.connections, max(16, fitting))
        if len(self.open_connections) - self.surplus_now >= connections_max:
            return (
                f"{self.own.node} has reached its limit of {connections_max} connections: use another node, or try "
                "again later"
            )
        if self._connections_per_address[address] >= self.limits.connections_per_address:
            return (
                f"{self.own.node} has reached its limit of {self.limits.connections_per_address} connections from "
                "your address: share connections"
            )
        return ""

    def take_http2(self, transport: asyncio.Transport, first: bytes) -> bool:
        """Return False: this port serves no gRPC."""
        return False

    def on_stranger(self, text: str) -> None:
        """Count and log a caller that is refused for its transport, its TLS or its certificate."""
        self.counts["refused"] += 1
        self.report.log_if_changed("stranger", text)

    def on_accepted(self, connection: AcceptedClient) -> int:
        """Return the number of a connection whose handshake is complete."""
        number = self._next_connection_number
        self._next_connection_number += 1
        self.connections[number] = connection
        self.counts["accepted"] += 1
        return number

    def on_closing(self, number: int) -> None:
        """Send no more replies to a connection."""
        del self.connections[number]
        self.handler.on_client_gone(number)

    def on_ended(self, connection: AcceptedClient) -> None:
        """Forget a connection."""
        if connection not in self.open_connections:
            return  # it came when the port had closed
        self.open_connections.discard(connection)
        if not self.open_connections:
            self._all_closed.set()
        if connection.surplus:
            self.surplus_now -= 1
            return
        self._connections_per_address[connection.remote] -= 1
        if not self._connections_per_address[connection.remote]:
            del self._connections_per_address[connection.remote]
