"""Connecting to "host:port": the name is looked up, and its addresses are tried until one of them answers."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, Protocol

from aegis_replication._base.ids import NodeId
from aegis_replication.errors import Retryable
from aegis_replication.transport import kinds
from aegis_replication.transport.addresses import parse_address
from aegis_replication.transport.kinds import OnlyTcp, TransportKind
from aegis_replication.transport.names import NAMES
from aegis_replication.transport.tls import Credentials
from aegis_replication.transport.tls_layer import open_connection

NEXT_SECONDS: Final = 0.25  # without an answer from one address, the next one is tried as well (RFC 8305 §5)


class Closable(Protocol):
    """A connection that can be closed."""

    def close(self) -> None:
        """End the connection."""


type Connect[T: Closable] = Callable[[str, int], Awaitable[T]]


async def dial[T: Closable](text: str, connect: Connect[T], *, what: str, last: Sequence[str] = ()) -> T:
    """Return the first connection that `connect(address, port)` makes to one of the addresses behind `text`.

    The addresses in `last` are tried after the others, in that order. Raises ConfigError when `text` isn't "host:port"
    (`what` names it there), OSError when the name isn't known, and otherwise an error of `connect`: if there was one
    that may pass by itself, that one.
    """
    host, port = parse_address(text, what=what)
    found = sorted(await NAMES.find(host), key=lambda address: last.index(address) if address in last else -1)
    return await first_connected(found, port, connect)


async def connect_by[P: asyncio.Protocol](
    kind: TransportKind,
    factory: Callable[[], P],
    address: str,
    ip: str,
    credentials: Credentials | None,
    node: NodeId = "",
) -> P:
    """Connect to `ip`, one IP address of `address`, by TCP or gRPC, and return the protocol that `factory` makes.

    If `node` is given, the certificate must name that node. Raises OSError, Refused, and OnlyTcp for the `kind` "grpc".
    """
    host, port = parse_address(address, what="address")
    connect = partial(open_connection, host=ip, port=port, credentials=credentials, node=node, server_name=host)
    return await open_by(kind, connect, factory, address)


async def open_by[P: asyncio.Protocol](
    kind: TransportKind, connect: kinds.Connect, factory: Callable[[], P], address: str
) -> P:
    """Return a protocol of `factory` on the byte stream that `connect` opens to `address`, or on gRPC within that."""
    if kind != "tcp":
        from aegis_replication.transport.grpc.dialing import open_stream

        try:
            return await open_stream(connect, factory, address)
        except OnlyTcp:
            if kind == "grpc":
                raise
    protocol: P = await connect(factory)
    return protocol


def no_answer(text: str, seconds: float) -> str:
    """Return a message that explains why `dial` took longer than `seconds`."""
    host = parse_address(text, what="address").host
    if NAMES.is_lookup_running(host):
        return f"the DNS lookup of {host} timed out after {seconds:g} s"
    return f"no answer within {seconds:g} s"


async def first_connected[T: Closable](addresses: Sequence[str], port: int, connect: Connect[T]) -> T:
    """Return the first connection that is made. The other attempts are given up, and their connections closed."""
    if len(addresses) == 1:
        return await connect(addresses[0], port)
    left = list(addresses)
    attempts: set[asyncio.Task[T]] = set()
    errors: list[Exception] = []
    winner: T | None = None
    try:
        while winner is None and (left or attempts):
            if left:
                attempts.add(asyncio.ensure_future(connect(left.pop(0), port)))
            done, attempts = await asyncio.wait(
                attempts, timeout=NEXT_SECONDS if left else None, return_when=asyncio.FIRST_COMPLETED
            )
            for attempt in done:
                error = attempt.exception()
                if error is None and winner is None:
                    winner = attempt.result()
                elif error is None:
                    attempt.result().close()
                elif isinstance(error, Exception):
                    errors.append(error)
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(_close_late_connection)
    if winner is None:
        raise next((error for error in errors if isinstance(error, OSError | Retryable)), errors[0])
    return winner


def _close_late_connection[T: Closable](attempt: asyncio.Task[T]) -> None:
    """Close a connection that was made at the moment when its attempt was given up."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
