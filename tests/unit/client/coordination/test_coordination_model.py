"""Three rules hold in seeded runs of locks, semaphores, elections, leases, watches and mirrors, in virtual time.

1. An error that means "no effect" is never raised while a write may still be applied.
2. `timeout=` bounds the whole call, and a wait without a timeout outlasts any outage.
3. After an exit by any route, nothing stays held or renewed.

Each run starts actors, cancels them at any await, interrupts the threads of blocking ones, and causes outages.
"""

import asyncio
import secrets
from contextlib import aclosing
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import LocalCluster, sync
from aegis_replication._base.loop_thread import RELAY_SECONDS
from aegis_replication._client.coordination.lease_requests import lease_page
from tests.support.interruptions import DROPS_COROUTINES, Interrupted, SteppedThreads
from tests.support.variants import long, quick
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

pytestmark = DROPS_COROUTINES

NODES = ("n1", "n2", "n3")
SLOTS = {"lock": 1, "semaphore": 2, "election": 1}
TWINS = {**dict.fromkeys(SLOTS, sync.Lock), "lease": sync.Lease, "watch": sync.Watch, "mirror": sync.Mirror}
CLEANUP_SECONDS = 0.35
STEPS = 60


def now() -> float:
    return asyncio.get_running_loop().time()


class Actor:
    """One `with` block. A holder increments two keys of its own; a reader waits for the key "end"."""

    def __init__(self, world: "World", number: int) -> None:
        self.world, draw = world, world.random.choice
        self.db, self.kind = draw(world.clients), draw([*SLOTS, *TWINS, "observe"])
        self.is_blocking = self.kind in TWINS and draw([False, True])
        self.timeout = draw([None, None, 0.5, 2]) if self.kind in SLOTS else None
        self.ttl, self.pause = draw([1, 3, 600]), draw([0, 0.2, 1.5])
        self.keys = [f"{letter}/{number}" for letter in "ab"]
        self.is_applied: bool | None = False  # None: the caller was told nothing
        self.unknown: aegis.OutcomeUnknown | None = None
        self.entered: Any = None
        self.began, self.cancelled_at = now(), None
        self.task = asyncio.create_task(self.run())

    def __repr__(self) -> str:
        return f"{self.keys[0]}: {self.kind}, blocking={self.is_blocking}, timeout={self.timeout}"

    def manager(self) -> Any:
        db, options = self.db, {"ttl": self.ttl, "timeout": self.timeout}
        return {
            "lock": lambda: db.lock("lock", **options),
            "semaphore": lambda: db.semaphore("semaphore", 2, **options),
            "election": lambda: db.election("election").campaign("me", **options),
            "lease": lambda: db.lease(self.ttl),
            "watch": lambda: db.watch("end", initial=True),
            "mirror": lambda: db.mirror("end"),
            "observe": lambda: aclosing(db.election("final").observe()),
        }[self.kind]()

    async def run(self) -> None:
        try:
            if self.is_blocking:
                await self.world.threads.run(self.run_blocking)
            else:
                async with self.manager() as entered:
                    await self.body(entered)
        except aegis.OutcomeUnknown as error:
            self.unknown = error
        except aegis.AegisError as error:
            self.check_failure(error)
        except asyncio.CancelledError, Interrupted:
            assert self.cancelled_at is not None, self
        if self.cancelled_at is not None:
            assert now() <= self.cancelled_at + CLEANUP_SECONDS, self

    def check_failure(self, error: aegis.AegisError) -> None:
        assert isinstance(error, aegis.Retryable | aegis.LeaseLost), (self, error)
        self.is_applied = bool(self.is_applied)  # these errors mean "no effect"
        if self.entered is None and self.timeout is not None:
            assert now() <= self.began + self.timeout + CLEANUP_SECONDS, (self, error)
        else:  # the start of a lease, watch or mirror is a request with the client's timeout, like a write
            is_waiting = self.kind in SLOTS if self.entered is None else self.kind not in (*SLOTS, "lease")
            assert not is_waiting, f"{self} has given up: {error}"

    def run_blocking(self) -> None:
        thread = self.world.threads
        manager = TWINS[self.kind](inner := self.manager(), thread)
        with manager as entered:
            thread.call(self.body(entered if self.kind in SLOTS else inner))

    async def body(self, entered: Any) -> None:
        self.entered = entered.lease._inner if self.is_blocking and self.kind in SLOTS else entered
        if self.kind == "watch":
            assert (await anext(entered)).key == b"end"
        elif self.kind == "mirror":
            while "end" not in entered:
                await entered.changed()
        elif self.kind == "observe":
            while await anext(entered) is None:
                pass
        else:
            await self.write(entered)

    async def write(self, entered: Any) -> None:
        batch = self.db.batch().increment(self.keys[0]).increment(self.keys[1])
        if self.kind == "lease":
            batch.put(f"leased/{self.keys[0]}", "", lease=entered)
        else:
            assert self.timeout is None or now() <= self.began + self.timeout + 2 * RELAY_SECONDS + 0.01, self
            holders = [each for each in self.world.actors if each.kind == self.kind and each.entered is not None]
            assert sum(each.entered.is_valid for each in holders) <= SLOTS[self.kind], holders
            batch.fence(entered)
        await asyncio.sleep(self.pause)
        self.is_applied = None
        self.is_applied = bool(await batch.commit())
        await asyncio.sleep(self.pause)

    def cancel(self) -> None:
        if self.cancelled_at is None and self.task.cancel():
            self.cancelled_at = now()


class World:
    """A cluster, its clients, and their actors."""

    def __init__(self, cluster: LocalCluster, random: Random, threads: SteppedThreads) -> None:
        self.cluster, self.random, self.threads = cluster, random, threads
        self.clients = [cluster.client(timeout=seconds) for seconds in (1, 4)]
        self.actors: list[Actor] = []
        self.killed: list[str] = []

    async def step(self) -> None:
        random = self.random
        action = random.choices(["start", "cancel", "outage", "heal", "wait"], [8, 3, 1.5, 1, 4])[0]
        if action == "start":
            self.actors.append(Actor(self, len(self.actors)))
        elif action == "cancel" and (running := [each for each in self.actors if not each.task.done()]):
            random.choice([running[-1], random.choice(running)]).cancel()
        elif action == "outage" and random.random() < 0.7:
            self.cluster.partition(*([name] for name in random.sample(NODES, 2)))
        elif action == "outage" and not self.killed:
            self.killed = random.sample(NODES, random.randint(1, 3))
            for name in self.killed:
                await self.cluster.kill(name)
        elif action == "heal":
            await self.heal()
        elif action == "wait":
            await asyncio.sleep(random.choice([0.01, 0.3, 2.5]))
        for _ in range(random.randrange(1, 30)):
            await asyncio.sleep(0)

    async def heal(self) -> None:
        self.cluster.heal()
        while self.killed:
            await self.cluster.start(self.killed.pop())

    async def settle(self, actor: Actor) -> Any:
        assert actor.unknown is not None
        return await (self.threads.run(actor.unknown.settle) if actor.is_blocking else actor.unknown.settle())

    async def finish(self) -> None:
        await self.heal()
        db = self.cluster.client(timeout=30)
        db._random.seed(0)
        await db.put("end", "")
        async with db.election("final").campaign("last"):
            await asyncio.wait([each.task for each in self.actors], timeout=120)
        assert [each for each in self.actors if not each.task.done()] == []
        for actor in self.actors:
            if not actor.task.cancelled():
                actor.task.result()
            if actor.unknown is not None:
                actor.is_applied = bool(await self.settle(actor))
        await asyncio.sleep(4)

        for actor in self.actors:
            applied = [each is not None for each in await db.get_many(actor.keys)]
            assert applied == [applied[0] if actor.is_applied is None else actor.is_applied] * 2, actor
            assert actor.kind != "mirror" or actor.entered is None or not actor.entered.is_current, actor
        assert [each.key async for each in db.scan(start="l") if not each.key.endswith(b"slots")] == []
        topology = await db._topology("leases")
        assert not any([(await lease_page(topology, shard, 1)).leases for shard in topology.shards()])
        for client in self.clients:
            assert not client._exchange._tasks, "a renewal, a revocation or a poll is still running"


@quick("1")
@pytest.mark.parametrize("seed", [*range(2), *long(*range(2, 20))])
def test_random_faults_break_no_outcome_timeout_or_cleanup_guarantee(seed: int) -> None:
    async def main() -> None:
        random = Random(seed)
        async with LocalCluster(3, seed=seed, **({"shards": 2} if seed % 2 else {})) as cluster:
            with SteppedThreads() as threads:
                world = World(cluster, random, threads)
                for client in world.clients:
                    client._random.seed(seed)
                    await client.count(timeout=10)
                try:
                    for _ in range(STEPS):
                        await world.step()
                    await world.finish()
                finally:  # after a failure, the threads must end while they are still stepped
                    for actor in world.actors:
                        actor.task.cancel()
                    await asyncio.wait([each.task for each in world.actors])

    with patch.object(secrets, "randbelow", Random(seed).randrange):  # the ids of leases
        run(main())
