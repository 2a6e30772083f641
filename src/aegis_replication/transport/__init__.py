"""Transports for peer and client traffic: in-memory, TCP and gRPC.

A `Messenger` carries a program's own messages over any of them.
Each transport has a class for peers and one for clients, which implement `PeerTransport` and `ClientPort`.
Names are imported at their first use, and only those of gRPC need the extra "grpc".
"""

from importlib import import_module
from typing import Any

_MODULE_BY_EXPORT = {
    "Messenger": "transport.messenger",
    "PeerTransport": "transport.base",
    "PeerHandler": "transport.base",
    "ClientPort": "transport.base",
    "ClientHandler": "transport.base",
    "MemoryNetwork": "transport.memory",
    "MemoryPeerTransport": "transport.memory",
    "MemoryClientPort": "transport.memory_clients",
    "TcpPeerTransport": "transport.tcp_peers",
    "TcpClientPort": "transport.tcp_clients",
    "GrpcPeerTransport": "transport.grpc.ports",
    "GrpcClientPort": "transport.grpc.ports",
    "Hello": "_core.protocol.wire",
    "PeerInfo": "_core.consensus.peer_info",
    "peer_hello": "transport.peer_arguments",
    "with_peer_info": "_core.protocol.wire",
    "encode_message": "_core.protocol.wire",
    "decode_message": "_core.protocol.wire",
}

__all__ = [*_MODULE_BY_EXPORT]


def __getattr__(name: str) -> Any:
    if name not in _MODULE_BY_EXPORT:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name.startswith("Grpc"):
        import_module(f"{__name__}.kinds").require_grpc(name)
    return getattr(import_module(f"aegis_replication.{_MODULE_BY_EXPORT[name]}"), name)
