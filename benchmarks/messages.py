"""How many messages a second does a Messenger carry, beside asyncio's streams with a length prefix?

    python benchmarks/messages.py                 about 30 seconds
    python benchmarks/messages.py -o json

One task sends, and another receives, on one event loop and over the loopback interface, so each figure includes the
work of both sides. The streams write each message with its length and call `drain`, and read it with `readexactly`.
The systems take turns in each round, and the figures are the medians of the rounds. gRPC is left out without grpcio.
"""

import argparse
import asyncio
import os
import platform
import statistics
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import msgspec

from aegis_replication.errors import ConfigError
from aegis_replication.transport import MemoryNetwork, Messenger

SIZES = {"100 bytes": 100, "1 MiB": 1024 * 1024}
PEER = "asyncio streams"
LENGTH = struct.Struct("<I")

type Carry = Callable[[bytes, int], Awaitable[object]]
"""Sends a message so many times, and returns once all have been received."""


@asynccontextmanager
async def streams() -> AsyncIterator[Carry]:
    accepted: asyncio.Queue[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = asyncio.Queue()
    # With the default limit of 64 KiB, the reader would pause its socket several times in each large message.
    server = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 0, limit=4 * 1024 * 1024)
    _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    reader, other_writer = await accepted.get()

    async def send(message: bytes, count: int) -> None:
        for _ in range(count):
            writer.write(LENGTH.pack(len(message)) + message)
            await writer.drain()

    async def receive(count: int) -> None:
        for _ in range(count):
            await reader.readexactly(LENGTH.unpack(await reader.readexactly(LENGTH.size))[0])

    try:
        yield lambda message, count: asyncio.gather(send(message, count), receive(count))
    finally:
        for each in (writer, other_writer, server):
            each.close()


@asynccontextmanager
async def messengers(transport: Any) -> AsyncIterator[Carry]:
    sender, receiver = (Messenger(name, {}, transport=transport, listen="127.0.0.1:0") for name in "ab")

    async def send(message: bytes, count: int) -> None:
        for _ in range(count):
            await sender.send("b", message)

    async def receive(count: int) -> None:
        for _ in range(count):
            await receiver.receive()

    async with sender, receiver:
        for each in (sender, receiver):
            each.set_peers({"a": sender.address, "b": receiver.address})
        yield lambda message, count: asyncio.gather(send(message, count), receive(count))


async def seconds_for(carry: Carry, message: bytes, count: int) -> float:
    began = time.perf_counter()
    await carry(message, count)
    return time.perf_counter() - began


async def count_for(carry: Carry, message: bytes, seconds: float) -> int:
    """Return how many messages take about `seconds`. Finding that out warms the system up."""
    await carry(message, 1)  # waits for the connection
    count = 1
    while (taken := await seconds_for(carry, message, count)) < seconds / 4:
        count *= 2
    return max(1, round(count * seconds / taken))


async def measure(rounds: int, seconds: float) -> dict[str, dict[str, float]]:
    """Return the median of the messages per second, by size and system."""
    async with AsyncExitStack() as stack:
        systems = {PEER: await stack.enter_async_context(streams())}
        for name, transport in {"TCP": "tcp", "gRPC": "grpc", "memory": MemoryNetwork()}.items():
            try:
                systems[name] = await stack.enter_async_context(messengers(transport))
            except ConfigError:
                if transport != "grpc":
                    raise
        medians = {}
        for label, size in SIZES.items():
            message = os.urandom(size)
            counts = {name: await count_for(carry, message, seconds) for name, carry in systems.items()}
            rates: dict[str, list[float]] = {name: [] for name in systems}
            for _ in range(rounds):
                for name, carry in systems.items():
                    rates[name].append(counts[name] / await seconds_for(carry, message, counts[name]))
            medians[label] = {name: statistics.median(each) for name, each in rates.items()}
        return medians


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure a Messenger beside asyncio's streams.")
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=0.35, help="of one system's turn in a round")
    asked = parser.parse_args()

    medians = asyncio.run(measure(asked.rounds, asked.seconds))

    if asked.output == "json":
        machine = {"processor": platform.machine(), "cores": os.cpu_count()}
        figures = {"messages_per_second": medians, "python": platform.python_version(), "machine": machine}
        print(msgspec.json.format(msgspec.json.encode(figures), indent=2).decode())
        return
    for label, rates in medians.items():
        for name, rate in rates.items():
            print(f"{label:12}{name:18}{rate:12,.0f} messages/s {rate / rates[PEER]:8.2f} times")


if __name__ == "__main__":
    main()
