"""The order of one client's writes: a write that it has given up arrives after its next, acknowledged one."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from tests.lifecycle.clients.programs import OUTAGE, Instance
from tests.lifecycle.clients.targets import Commands, Instances, Keys, Target
from tests.lifecycle.clients.workload import MOVING_KEYS, Workload
from tests.lifecycle.plan import PREFIXES
from tests.lifecycle.record import Invariant

IN_ORDER = Invariant("no abandoned write follows a later one")

BURST_WRITES = 40  # more than a client resolves at a time


class Order(Workload):
    """Writers that store rising numbers under their own keys."""

    name = "order"
    runs_on = ("keys", "engine")
    favours: Mapping[str, float] = MOVING_KEYS | {"transfer_leader": 2}
    share = 2

    def start(self) -> None:
        for kind in [Commands, Commands] if self.op.plan.state_machine else [Keys, Instances]:
            self.launch(f"writer {len(self.programs)}", partial(self._work, kind))

    async def _work(self, kind: type[Target], writer: Instance) -> None:
        target, owner = kind(writer.db), self.record.position()  # a restarted program is another client
        keys = [f"{PREFIXES[number % len(PREFIXES)]}/order/{owner}/{number}" for number in range(BURST_WRITES)]
        while True:
            await asyncio.sleep(self.random.uniform(0, 1))
            if kind is Instances and self.op.is_judging_progress:  # no write ahead of such a call can be withdrawn
                continue
            with writer.attempt():
                await self._overtake(writer, target, keys)

    async def _overtake(self, writer: Instance, target: Target, keys: list[str]) -> None:
        """Give up some writes on stalled connections, write one of the keys again, and then let the others arrive."""
        random, is_light = self.random, self.op.is_judging_progress
        keys = keys if random.random() < 0.15 and not is_light else random.sample(keys[:4], random.choice([1, 1, 2]))
        key = random.choice([keys[-1], random.choice(keys)])
        await self._write(target, key)  # which opens the connection and the session
        with writer.stalling(random.choice([0.05, 0.5, 8, 8])):
            await self._abandon(target, keys, is_atomic=len(keys) == 2 and not is_light)
            if random.random() < 0.7:  # otherwise the client takes seconds to give them up
                writer.lose_replies(0)
            acknowledged = await self._write(target, key)
        await asyncio.sleep(random.uniform(0.05, 0.5))
        if (found := await target.read(key)) != acknowledged:
            self.record.violate(IN_ORDER, f"{writer.name} has written {acknowledged} to {key}, and reads {found}")
        self.count(f"checks of {type(target).__name__.lower()}")

    async def _write(self, target: Target, key: str) -> int:
        await target.write(key, number := self.record.position(), None)
        return number

    async def _abandon(self, target: Target, keys: list[str], *, is_atomic: bool) -> None:
        """Write to the keys, and cancel the calls or let them time out."""
        number, seconds = self.record.position(), 2 ** self.random.uniform(-9, -1)
        is_cancelled = self.random.random() < 0.6
        timeout = None if is_cancelled else seconds

        async def write(key: str) -> None:
            with suppress(*OUTAGE):
                await target.write(key, number, timeout)

        self.record.log(f"{self.name}: {number} goes to {keys[:2]}, for {seconds:.3f} s, {is_cancelled=}, {is_atomic=}")
        self.count("cancellations" if is_cancelled else "timeouts")
        with suppress(TimeoutError, *OUTAGE):
            async with asyncio.timeout(seconds if is_cancelled else None):
                await (target.write_all(keys, number, timeout) if is_atomic else asyncio.gather(*map(write, keys)))
