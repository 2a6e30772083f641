"""One connection of a client to a node, and the channel that a blocking caller may have beside it."""

from typing import Protocol

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.protocol import wire
from aegis_replication.errors import Unavailable
from aegis_replication.transport.client_connection import ClientConnection


class Channel(Protocol):
    """A second way to a link's node, on which a blocking caller sends one request at a time from its own thread."""

    is_broken: bool  # whether the reply to the last request can't come any more

    def ask(self, kind: int, group: GroupId, body: bytes, seconds: float) -> tuple[int, bytes] | None:
        """Send a request, and return the status and body of its reply; None if none comes within `seconds`."""

    def poll(self) -> tuple[int, bytes] | None:
        """Return the reply that `ask` has missed; None if it hasn't arrived. This never waits."""

    def close(self) -> None:
        """End the channel, on any thread."""


class Link:
    """One connection to a node, with its keepalive state."""

    def __init__(self, address: str, now: float) -> None:
        self.address = address
        self.connection: ClientConnection
        self.received_at = now  # when the last packet came
        self.keepalive_sent_at: float | None = None  # when a keepalive was sent; None: not since `received_at`
        self.cluster_id = 0  # 0: not reported
        self.notice: wire.Hello | None = None  # the handshake in the latest settings notice
        self.is_unverified = False  # the client knows its cluster id, but the node has none yet
        self.is_relayed = False  # the connection is a tunnel through another address
        self.setup_seconds = 0.0  # how long connecting took: two round trips or more
        # At most one, under the key None. A thread removes it in order to use or close it, which a dict does in one
        # step and without an exception that could be mistaken for that of a signal handler.
        self.channels: dict[None, Channel] = {}
        self.channel_ends_at = 0.0

    @property
    def node(self) -> NodeId:
        """The name that the node gave in its handshake."""
        return self.connection.hello.node

    def check_node(self, node: NodeId) -> None:
        """Raise Unavailable unless the link leads to `node`. A load balancer may have chosen another node."""
        if self.node != node:
            raise Unavailable(
                f"{self.address} belongs to {self.node}, not to {node}: check the address that {node} advertises. "
                "Each node needs its own, not that of a load balancer"
            )

    def close(self) -> None:
        """End the connection."""
        self.connection.close()

    def take_channel(self) -> Channel | None:
        """Remove and return the link's channel; None if it has none, or another thread has taken it."""
        return self.channels.pop(None, None)

    def keep_channel(self, channel: Channel) -> None:
        """Make `channel` the link's channel."""
        self.channels[None] = channel

    def close_channel(self) -> None:
        """Close the link's channel, unless a caller is using it."""
        if (channel := self.take_channel()) is not None:
            channel.close()
