"""A small store in the style of Dynamo, without Raft: sloppy quorums, hinted handoff, and siblings.

    python examples/sloppy_quorums.py [tcp | grpc | memory]

`hash` chooses the three homes of a key, `vector_clock` tells which writes were concurrent, and `transport` carries the
requests. While a home is down, another node stands in for it, and hands the writes over later. The four nodes run in
one process here, and keep their data in memory.
"""

import asyncio
import itertools
import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from aegis_replication.errors import InvalidArgument, Retryable, Unavailable, Unusable
from aegis_replication.hash import HashRing
from aegis_replication.transport import MemoryNetwork, Messenger
from aegis_replication.vector_clock import DottedVersionVectorSet as Versions
from aegis_replication.vector_clock import VectorClock

NAMES = ["a", "b", "c", "d"]
RING = HashRing(nodes=NAMES)
COPIES, QUORUM = 3, 2
REPLY_SECONDS = 5.0


class Node:
    """One node of the store. It holds copies, and coordinates the reads and writes of its own callers."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.stored: dict[str, Versions] = {}
        self.hints: dict[tuple[str, str], Versions] = {}  # by home and key: writes that wait for their home
        self.replies: dict[int, asyncio.Future[Versions]] = {}  # by the number of the request
        self.numbers = itertools.count()

    async def start(self, transport: Any) -> None:
        self.messenger = Messenger(self.name, {}, transport=transport, listen="127.0.0.1:0")
        await self.messenger.start()
        self.serving = asyncio.create_task(self.serve())

    async def stop(self) -> None:
        await self.messenger.stop()
        await self.serving

    # --- as a coordinator ---

    async def get(self, key: str) -> tuple[list[str], VectorClock]:
        """Return the values of `key`, and the context with which a `put` replaces them."""
        versions = Versions().sync(*await self.ask_quorum(key, None))
        return sorted(versions.values()), versions.join()

    async def put(self, key: str, value: str, context: VectorClock) -> None:
        """Replace the values that `context` has seen. Any others stay, as siblings."""
        # The coordinator keeps a copy even if it isn't a home, so that it never gives two writes the same number.
        self.stored[key] = self.stored.get(key, Versions()).update(value, context=context, server=self.name)
        await self.ask_quorum(key, self.stored[key])

    async def ask_quorum(self, key: str, written: Versions | None) -> list[Versions]:
        """Read or write the copies of `key`. A faster store would return as soon as a quorum has answered."""
        order = RING.get_nodes(key, len(NAMES))
        homes, stand_ins = order[:COPIES], iter(order[COPIES:])
        answers = await asyncio.gather(*(self.ask_copy(home, stand_ins, key, written) for home in homes))
        copies = [each for each in answers if each is not None]
        if len(copies) < QUORUM:
            raise ConnectionError(f"only {len(copies)} of {COPIES} copies of {key!r} answered; a write may be on some")
        return copies

    async def ask_copy(
        self, home: str, stand_ins: Iterator[str], key: str, written: Versions | None
    ) -> Versions | None:
        """Ask `home`, or else the next unused node on the ring, which makes the quorum sloppy. None: nobody answers."""
        for node in itertools.chain([home], stand_ins):
            with suppress(Retryable, TimeoutError):
                return await self.ask(node, home, key, written)
        return None

    async def ask(self, node: str, home: str, key: str, written: Versions | None) -> Versions:
        """Send a request, and return the reply. Either can be lost, so there is a timeout."""
        if node != self.name and node not in self.messenger.connected():
            raise Unavailable(f"{node} is down")  # `send` would wait for it
        number = next(self.numbers)
        reply: asyncio.Future[Versions] = asyncio.get_running_loop().create_future()
        self.replies[number] = reply
        try:
            async with asyncio.timeout(REPLY_SECONDS):
                await self.send(node, request=number, home=home, key=key, written=written and written.to_json())
                return await reply
        finally:
            del self.replies[number]

    # --- as the holder of copies ---

    async def serve(self) -> None:
        async with asyncio.TaskGroup() as answers:  # a reply to a node that has died must not hold up the others
            async for sender, raw in self.messenger:
                message = json.loads(raw)
                if "request" in message:
                    answers.create_task(self.answer(sender, message))
                elif (reply := self.replies.get(message["reply"])) and not reply.done():
                    reply.set_result(Versions.from_json(message["held"]))

    async def answer(self, sender: str, message: dict[str, Any]) -> None:
        held = self.merge(message["home"], message["key"], message["written"])
        # The sender may be down, or no longer a peer, and this node may have stopped.
        with suppress(Retryable, InvalidArgument, Unusable):  # the sender's timeout covers a missing reply
            await self.send(sender, reply=message["request"], held=held.to_json())

    def merge(self, home: str, key: str, written: str | None) -> Versions:
        """Add a write, if there is one, to the copy that this node holds for `home`, and return that copy."""
        place: dict[Any, Versions] = self.stored if home == self.name else self.hints
        entry = key if home == self.name else (home, key)
        if written is not None:
            place[entry] = place.get(entry, Versions()).sync(Versions.from_json(written))
        return place.get(entry, Versions())

    async def hand_off(self) -> None:
        """Give hinted writes to the homes that are back. A real store would call this every few seconds."""
        for (home, key), versions in list(self.hints.items()):
            with suppress(Retryable, TimeoutError):
                await self.ask(home, home, key, versions)
                if self.hints[home, key] == versions:  # no further write has come meanwhile
                    del self.hints[home, key]

    async def send(self, node: str, **message: Any) -> None:
        await self.messenger.send(node, json.dumps(message).encode())


async def connect(nodes: list[Node]) -> None:
    """Tell the nodes each other's ports, and wait until they are connected to exactly each other."""
    for node in nodes:
        node.messenger.set_peers({each.name: each.messenger.address for each in nodes})
    while any(len(node.messenger.connected()) != len(nodes) - 1 for node in nodes):  # noqa: ASYNC110
        await asyncio.sleep(0.005)


async def main(kind: str = "tcp") -> None:
    transport = MemoryNetwork() if kind == "memory" else kind
    first, second, third, stand_in = nodes = [Node(name) for name in RING.get_nodes("cart", len(NAMES))]
    for node in nodes:
        await node.start(transport)
    await connect(nodes)
    print(f"the homes of the cart: {first.name}, {second.name}, {third.name}")

    await first.put("cart", "tea", VectorClock())
    values, context = await second.get("cart")
    print("read:", values)

    # One home goes down. Two callers have read the same cart, and each writes through another node.
    await third.stop()
    await connect([first, second, stand_in])
    await first.put("cart", "tea, eggs", context)
    await second.put("cart", "tea, milk", context)
    print(f"{third.name} is down, so {stand_in.name} holds hints for:", list(stand_in.hints))

    await third.start(transport)
    await connect(nodes)
    print(f"{third.name} is back with:", third.stored["cart"].values())
    await stand_in.hand_off()
    print(f"after the handoff it has: {sorted(third.stored['cart'].values())}; hints left: {len(stand_in.hints)}")

    # Neither write has seen the other, so a read returns both. The reader merges them.
    siblings, context = await third.get("cart")
    await third.put("cart", ", ".join(sorted({item for each in siblings for item in each.split(", ")})), context)
    print("merged:", (await stand_in.get("cart"))[0])

    for node in nodes:
        await node.stop()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
