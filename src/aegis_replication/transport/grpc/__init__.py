"""The bytes of a TCP connection, carried by a bidirectional gRPC stream instead.

    AcceptedPeer, DialedPeer, ... ── StreamTransport ── grpc.aio ── Unix socket ── Relay ── TCP or TLS

grpc.aio speaks HTTP/2 and never touches the network. So sockets, names, TLS, the handshake, limits and keepalives
have one implementation for both transports, and one port can serve both. Import these modules only after
`transport.kinds.require_grpc`.
"""
