"""Updates and deletions of CRDT objects of every type, around the absence of a node that is removed and returns."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

import aegis_replication as aegis
from aegis_replication._client.objects.handle import ObjectHandle
from aegis_replication._core.objects.methods import MUTATING_METHODS
from tests.lifecycle.clients.object_handles import add_number, handle_of
from tests.lifecycle.nodes import Node
from tests.lifecycle.operator import Operator

BURST_UPDATES = 100  # which exceed the shorter histories of `shrink_limits`, so that the other side takes a copy


class Absence:
    """One object of each type. The node writes to all of them before it is cut off, and again afterwards."""

    def __init__(self, op: Operator, random: Random, node: Node) -> None:
        self._op, self._random, self._node = op, random, node
        self._suffix = f"absence {op.record.position()}"
        self.names = [f"{kind}/{self._suffix}" for kind in MUTATING_METHODS]

    async def write_early(self) -> None:
        """Update every object on the node, which is still connected, and delete a few again."""
        await self._call(self._node, self.names, self._update, "all")
        await self._call(self._node, self._some(0.15), ObjectHandle.delete_object, "all")

    async def write_late(self) -> None:
        """Delete a few objects on the node, which is cut off, and update most."""
        await self._call(self._node, self._some(0.15), ObjectHandle.delete_object)
        await self._call(self._node, self._some(0.85), self._update)
        await self._burst_perhaps(self._node)

    async def write_without_node(self) -> None:
        """Delete most objects on a member, and update a few, before and after their tombstones can be collected."""
        member = self._random.choice(self._op.members)
        await self._call(member, self._some(0.25), self._update)
        await self._call(member, self._some(0.75), ObjectHandle.delete_object)
        await self._burst_perhaps(member)
        await asyncio.sleep(self._random.choice([0, 5, 5, 5]))
        await self._call(member, self._some(0.15), self._update)

    def _some(self, share: float) -> list[str]:
        return [name for name in self.names if self._random.random() < share]

    async def _burst_perhaps(self, node: Node) -> None:
        if self._random.random() < 0.5:
            await self._call(node, [f"PNCounter/burst of {self._suffix}"] * BURST_UPDATES, self._update)

    def _update(self, handle: ObjectHandle) -> Awaitable[None]:
        return add_number(handle, self._random.choice("xy"), self._random.randrange(1, 2**40))

    async def _call(
        self, node: Node, names: list[str], call: Callable[[ObjectHandle], Awaitable[None]], level: str = "one"
    ) -> None:
        """Call the named objects on one node, until all calls have succeeded in one attempt."""

        async def attempt(db: aegis.Client) -> None:
            calls = [call(handle_of(db, name, node=node.name, consistency=level)) for name in names]
            for error in filter(None, await asyncio.gather(*calls, return_exceptions=True)):
                raise error

        await self._op.ask(f"changes of objects on {node.name}", attempt, at=node)
