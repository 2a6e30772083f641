"""A node's ports for peers and for clients over gRPC: those for TCP, each with a gRPC server behind it."""

import asyncio
from collections.abc import Mapping
from typing import Any

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol.wire import Hello
from aegis_replication.transport.accepted_client import AcceptedClient
from aegis_replication.transport.accepted_peer import AcceptedPeer
from aegis_replication.transport.base import ClientHandler, PeerHandler
from aegis_replication.transport.grpc.server import DESCRIPTORS_EACH, GrpcServer
from aegis_replication.transport.kinds import wait_streams_closed
from aegis_replication.transport.tcp_clients import TcpClientPort
from aegis_replication.transport.tcp_peers import TcpPeerTransport
from aegis_replication.transport.tls import node_mismatch
from aegis_replication.transport.tls_layer import certified_of, is_encrypted


class GrpcPeerTransport(TcpPeerTransport):
    """A `PeerTransport` over gRPC. It takes the arguments of `TcpPeerTransport`.

    It falls back to TCP for a peer that supports only TCP, so a cluster stays connected while it changes its transport.
    """

    kind = "both"

    def __init__(self, own: Hello, peers: Mapping[NodeId, str] | Mapping[int, str], **options: Any) -> None:
        super().__init__(own, peers, **options)
        self.server = GrpcServer(lambda: AcceptedPeer(self), self.on_stranger)

    async def start(self, handler: PeerHandler) -> None:
        """Start listening, and connect to every peer until `stop`. Raises ConfigError if the address can't be bound."""
        async with self.server.starting():
            await super().start(handler)

    async def stop(self) -> None:
        """Close everything. The handler gets no further calls."""
        await super().stop()
        await self.server.stop()
        await wait_streams_closed()

    def take_http2(self, transport: asyncio.Transport, first: bytes) -> bool:
        """Give a connection to the gRPC server, and return True."""
        refusal = self.credentials and self.credentials.is_required and node_mismatch(certified_of(transport))
        self.server.adopt_connection(transport, first, is_stranger=bool(refusal))
        return True


class GrpcClientPort(TcpClientPort):
    """A `ClientPort` over gRPC. It takes the arguments of `TcpClientPort`.

    With `takes_tcp`, TCP clients are served too. Otherwise they are told to use gRPC.
    """

    descriptors_each = DESCRIPTORS_EACH + 2  # the rest is for connections without a stream

    def __init__(self, own: Hello, *, takes_tcp: bool = False, **options: Any) -> None:
        super().__init__(own, **options)
        self.kind = "both" if takes_tcp else "grpc"
        self.server = GrpcServer(lambda: AcceptedClient(self), self.on_stranger)

    async def start(self, handler: ClientHandler) -> None:
        """Listen. Raises ConfigError when this node can't listen at its address."""
        async with self.server.starting():
            await super().start(handler)

    async def stop(self) -> None:
        """Stop listening, and close all connections."""
        await super().stop()
        await self.server.stop()

    def take_http2(self, transport: asyncio.Transport, first: bytes) -> bool:
        """Give a connection to the gRPC server, and return True."""
        certified, encrypted = certified_of(transport), is_encrypted(transport)
        refusal = self.credentials and self.credentials.client_refusal(certified, is_encrypted=encrypted)
        self.server.adopt_connection(transport, first, is_stranger=bool(refusal))
        return True
