"""Parsing, checking and refusing the handshake of a TCP connection.

docs/internals/wire.md describes it. Each side sends one `wire.Hello`, and nothing else is parsed before the other's.
"""

from typing import Final, NamedTuple

import msgspec

from aegis_replication._core.protocol.wire import (
    HELLO,
    HELLO_BYTES_MAX,
    LENGTH,
    MAGIC,
    Hello,
    choose_version,
    decode_hello,
    encode_hello,
)
from aegis_replication.errors import ConfigError, ProtocolError
from aegis_replication.transport.kinds import check_not_http2, proxy_hint
from aegis_replication.transport.reporting import quoted

HANDSHAKE_SECONDS: Final = 5.0  # the handshake timeout
REFUSAL_CHARACTERS_MAX: Final = 400
_HELLO_HEADROOM_BYTES: Final = 256  # of a handshake: its numbers rise, and it may gain superseded origins

_HELLO_PREFIX: Final = bytes([HELLO]) + MAGIC


def take_hello(buffer: bytearray) -> Hello | None:
    """Remove the handshake from the start of `buffer` and return it; None while it isn't complete.

    Raises ProtocolError at the first byte that no handshake has.
    """
    if len(buffer) < LENGTH.size:
        return None
    (size,) = LENGTH.unpack_from(buffer)
    seen = bytes(buffer[LENGTH.size : LENGTH.size + len(_HELLO_PREFIX)])
    if not len(_HELLO_PREFIX) < size <= HELLO_BYTES_MAX or not _HELLO_PREFIX.startswith(seen):
        if buffer.startswith(b"\x16\x03"):
            raise ProtocolError("the other side speaks TLS, and this one has no certificate: see --tls-cert")
        check_not_http2(buffer)
        begins = quoted(bytes(buffer[:16]))
        raise ProtocolError(
            f"the first packet is not an aegis handshake (it begins with {begins}): is the port right?"
            + proxy_hint(buffer)
        )
    after = LENGTH.size + size
    if len(buffer) < after:
        return None
    hello = decode_hello(buffer[LENGTH.size], bytes(buffer[LENGTH.size + 1 : after]))
    del buffer[:after]
    return hello


def fit_hello(own: Hello) -> Hello:
    """Return `own`, without its commands if there is no space for them in a handshake.

    Raises ConfigError when the name of the cluster alone is too long.
    """
    plain = msgspec.structs.replace(own, commands=b"")
    if len(encode_hello(plain)) > HELLO_BYTES_MAX - 4 * REFUSAL_CHARACTERS_MAX:
        raise ConfigError(f"cluster = {quoted(own.cluster)}: too long for a handshake; use a shorter name")
    return own if len(encode_hello(own)) <= HELLO_BYTES_MAX - _HELLO_HEADROOM_BYTES else plain


class NotAMember(str):
    """The reason with which `PeerHandler.judge_peer` refuses a caller that may still join."""

    __slots__ = ()


class Refusal(NamedTuple):
    """The reason for refusing a connection."""

    code: int  # one of `wire.REFUSED_...`, for the caller's program to decide by
    reason: str  # for display


def encode_refusal(own: Hello, refusal: Refusal) -> bytes:
    """Return the packet that answers a caller's handshake with a refusal."""
    code, reason = refusal
    told = reason[:REFUSAL_CHARACTERS_MAX]
    return encode_hello(msgspec.structs.replace(own, refusal=told, refusal_code=code, commands=b""))


def anonymous(own: Hello) -> Hello:
    """Return a handshake that reveals nothing of this node or cluster, to refuse an unauthenticated caller."""
    return Hello(own.role, own.lowest, own.highest)


def peer_mismatch(own: Hello, theirs: Hello) -> str:
    """Return, in words for the caller, why its handshake doesn't fit the port for peers of `own`; "" when it does.

    Whether the caller belongs to the cluster is for `PeerHandler.judge_peer` to say.
    """
    if theirs.role == "client":
        there = f"connect to {own.client_address}" if own.client_address else "use a separate port, which listen= opens"
        return f"this is {own.node}'s port for peers: clients {there}"
    if theirs.role != "peer":
        return f"role {quoted(theirs.role)} is unknown here: this is {own.node}'s port for peers"
    if theirs.cluster != own.cluster:
        return _cluster_mismatch(own, theirs)
    if theirs.target != own.node:
        return f"you reached {own.node}, not {quoted(theirs.target)}: check its address in your list of peers"
    if theirs.node == own.node:
        return f"two nodes are called {own.node}: give one of them another id"
    if theirs.limits.packet_bytes < HELLO_BYTES_MAX:
        return f"packets of {theirs.limits.packet_bytes} bytes at most: too small for a peer"
    return _version_mismatch(own, theirs)


def client_mismatch(own: Hello, theirs: Hello, peer_address: str) -> str:
    """Return, in words for the caller, why its handshake doesn't fit the port for clients of `own`; "" when it does."""
    if theirs.role == "peer":
        there = f"connect to {peer_address}" if peer_address else "use a separate port"
        return f"this is {own.node}'s port for clients: peers {there}"
    if theirs.role != "client":
        return f"role {quoted(theirs.role)} is unknown here: this is {own.node}'s port for clients"
    if theirs.cluster and theirs.cluster != own.cluster:
        return _cluster_mismatch(own, theirs)
    if theirs.target and theirs.target != own.node:
        return f"you reached {own.node}, not {quoted(theirs.target)}: check the address that you have for it"
    return _version_mismatch(own, theirs)


def _cluster_mismatch(own: Hello, theirs: Hello) -> str:
    """Return the message for a caller from another cluster."""
    return (
        f"you reached {own.node} of cluster {quoted(own.cluster)}, but you belong to {quoted(theirs.cluster)}: check "
        "the address and the cluster's name"
    )


def _version_mismatch(own: Hello, theirs: Hello) -> str:
    """Return a message if the two sides have no protocol version in common, else ""."""
    try:
        choose_version(theirs, own)  # "here" is the caller's side, since the caller reads it
    except ProtocolError as error:
        return str(error)
    return ""
