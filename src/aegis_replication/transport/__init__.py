"""Transports for peer and client traffic: in-memory, TCP and gRPC.

Each transport has a class for peers and one for clients, which implement `PeerTransport` and `ClientPort`.
Names are imported at their first use, and only those of gRPC need the extra "grpc".
"""

from importlib import import_module
from typing import Any

_MODULE_BY_EXPORT = {
    "PeerTransport": "base",
    "PeerHandler": "base",
    "ClientPort": "base",
    "ClientHandler": "base",
    "MemoryNetwork": "memory",
    "MemoryPeerTransport": "memory",
    "MemoryClientPort": "memory_clients",
    "TcpPeerTransport": "tcp_peers",
    "TcpClientPort": "tcp_clients",
    "GrpcPeerTransport": "grpc.ports",
    "GrpcClientPort": "grpc.ports",
}

__all__ = [*_MODULE_BY_EXPORT]


def __getattr__(name: str) -> Any:
    if name not in _MODULE_BY_EXPORT:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if name.startswith("Grpc"):
        import_module(f"{__name__}.kinds").require_grpc(name)
    return getattr(import_module(f"{__name__}.{_MODULE_BY_EXPORT[name]}"), name)
