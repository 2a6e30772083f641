"""The contracts between a node and its transports: in memory, over TCP and over gRPC."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, Protocol, runtime_checkable

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol.wire import Hello, Request
from aegis_replication.transport.tls import Certified


class PeerHandler(Protocol):
    """The node's callbacks for its peer transport. They run on the node's event loop."""

    def on_peer_packet(self, source: NodeId, kind: int, body: bytes) -> None:
        """Take a packet from `source`, which the connection's handshake has named."""

    def judge_peer(self, hello: Hello) -> str:
        """Return why the node that sent this handshake is refused; "" if it is accepted.

        Asked when that node calls and when it is called, before anything else is taken from it.
        """

    def on_peer_refused(self, hello: Hello) -> None:
        """Note that a peer, in this handshake, has refused a connection with this node."""

    def on_peer_called(self, hello: Hello) -> None:
        """Note that a peer has called. Packets may come from it now; whether it can be reached isn't known."""

    def on_peer_up(self, hello: Hello) -> None:
        """Note that the peer `hello.node` can be reached."""

    def on_peer_down(self, peer: NodeId) -> None:
        """Note that the connection to `peer` has ended. Packets that were sent before may be lost."""


class PeerTransport(Protocol):
    """Packets to and from the other nodes. Some may be lost or overtaken by others, but none arrives altered."""

    async def start(self, handler: PeerHandler) -> None:
        """Listen, and keep trying to reach every peer."""

    def set_introduction(self, introduction: PeerInfo) -> None:
        """Set the peer info that later handshakes send."""

    def set_peers(self, peers: Mapping[NodeId, str]) -> None:
        """Communicate with these peers from now on, at these addresses ("": not known). Disconnect all others."""

    def send(self, target: NodeId, packet: bytes, *, bulk: bool) -> None:
        """Send one packet, its length first. It is dropped when the peer can't be reached or too much waits for it.

        Over TCP the packet is on its way when this returns, unless the peer's socket is full; over gRPC it leaves after
        the event loop's turn. Bulk packets keep their order among themselves, and others may overtake them.
        """

    def send_all(self, target: NodeId, packets: Sequence[tuple[bytes, bool]]) -> None:
        """Send several packets, each given with whether it is bulk. Only nodes with several groups call it."""

    def connected(self) -> set[NodeId]:
        """Return the peers that can be reached now."""

    async def stop(self) -> None:
        """Stop listening, and close all connections."""


class ClientHandler(Protocol):
    """The node's callbacks for its client ports. They run on the node's event loop."""

    def on_requests(self, connection: int, requests: Sequence[Request]) -> None:
        """Take all requests of one read. Each is answered once, and counts as in flight until then."""

    def on_client_gone(self, connection: int) -> None:
        """Note that nobody waits for this connection's replies any more."""


class Origin(NamedTuple):
    """The caller at the other end of a connection, as far as its port knows."""

    address: str  # the IP address
    certified: Certified | None = None
    subject_error: str = ""  # why the subject of the caller's certificate is invalid


IN_PROGRAM: Final = Origin("memory")
"""The origin of clients in the node's own program."""


class ClientPort(Protocol):
    """A port that clients connect to."""

    async def start(self, handler: ClientHandler) -> None:
        """Begin to accept connections of clients."""

    def origin(self, connection: int) -> Origin:
        """Return where an open connection comes from."""

    def reply(self, connection: int, packets: bytes, count: int = 1) -> None:
        """Send `count` whole reply packets to a client with one write. They are dropped if the client has gone."""

    async def stop(self) -> None:
        """Stop listening, and close all connections."""


@runtime_checkable
class ReportsOrigin(Protocol):
    """A ClientPort whose clients can tell clusters of one name apart."""

    def set_cluster_origin(self, origin: int) -> None:
        """Report the cluster id to clients, including connected ones; 0: not known yet."""


@runtime_checkable
class ReportsSettings(Protocol):
    """A ClientPort whose limits can change while it runs."""

    def set_settings(self, settings: ClusterSettings) -> None:
        """Apply the node's effective settings, and report them to clients, including connected ones."""
