"""One run: the seed chooses a cluster and a sequence of deploys, and each result is compared with SQLite."""

import asyncio
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, closing
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import aegis_replication as aegis
from aegis_replication._client.collections.indexes import maintenance
from tests.application.cluster import SimulatedCluster
from tests.application.determinism import deterministic_runner
from tests.application.history import History, now
from tests.application.scenario import _recording_logs
from tests.index_versions.callers import TTL_SECONDS, Caller, Scope, World
from tests.index_versions.deployment import TIMEOUT_SECONDS, Deployment, change_shards
from tests.index_versions.model import Table
from tests.index_versions.mover import Mover
from tests.index_versions.versions import PREFIX, V1, V2, V3, V3_WITHOUT_EMAIL, Version

PHASES, CALLERS, LAST_CONTESTS = 10, 3, 3
HANG_SECONDS = 600.0
STRATEGIES = [None, "hash", "range"]


class Outcome(NamedTuple):
    seed: int
    problems: list[str]
    counts: Counter[str]
    events: list[str]

    def report(self) -> str:
        """Return the problems, and the command that repeats the run."""
        return "\n".join(
            [*self.problems, f"Seed {self.seed} has failed. Repeat it: make index-versions SEED={self.seed}"]
        )


def run_seed(seed: int, *, one_version: bool = False) -> Outcome:
    """Run the application once. The seed modulo 3 selects no shards, hash shards or range shards.

    With `one_version`, all instances share a declaration, and nothing bypasses the indexes.
    """
    history, problems, random = History(), [], Random(f"plan {seed}")
    versions = [V3] if one_version else [V1, V2, random.choice([V3, V3, V3_WITHOUT_EMAIL])]
    world = World(history, has_raw_writes=not one_version)
    with (
        deterministic_runner(seed) as runner,
        _recording_logs(history, problems),
        closing(world.table),
        patch.object(maintenance, "STEP_RECORDS", random.choice([4, 10, 1_000])),  # so that builds have several steps
    ):
        try:
            runner.run(Run(seed, versions, world, random).run())
        except Exception as error:
            problems.append("".join(traceback.format_exception(error)))
    return Outcome(seed, problems, history.counts, history.events)


class Run:
    """Phases of calls, with the operator's changes between them or during them."""

    def __init__(self, seed: int, versions: Sequence[Version], world: World, random: Random) -> None:
        self._versions, self._world, self._random = versions, world, random
        strategy = STRATEGIES[seed % len(STRATEGIES)]
        self._sharding = strategy and aegis.Sharding(strategy, 1, auto=False)
        stores = {f"n{number + 1}": random.choice(["memory", "disk"]) for number in range(random.choice([1] * 7 + [3]))}
        self._cluster = SimulatedCluster(
            seed,
            stores,
            heartbeat_interval=200,  # heartbeats are most of an idle cluster's cost
            election_timeout=(600, 1_200),
            snapshot_threshold=random.choice([30, 10_000]),
        )
        self._callers = [Caller(number, world, Random(f"caller {number} {seed}")) for number in range(CALLERS)]
        self._deployment = Deployment(self._cluster, versions, self._callers, world, Random(f"deploys {seed}"))
        self._mover = Mover(world, Random(f"mover {seed}"))
        self._snapshots: list[tuple[Scope, AsyncExitStack]] = []

    async def run(self) -> None:
        """Run all phases, and check the final state."""
        world, random = self._world, self._random
        async with asyncio.timeout(HANG_SECONDS), self._cluster, AsyncExitStack() as stack:
            self._admin = await stack.enter_async_context(self._cluster.connect("operator", TIMEOUT_SECONDS))
            stack.push_async_callback(self._stop_all)
            if self._sharding and random.random() < 0.5:
                await self._change_shards()
                await self._change_shards()
            await self._deployment.roll()
            await self._mover.start()
            phases = {self._in_turns: 4, self._concurrently: 4, self._with_ttl: 1, self._after_a_restart: 0.5}
            for phase in random.choices([*phases], [*phases.values()], k=PHASES):
                world.history.note("phase", phase.__name__)
                await phase()
                await self._read_snapshots()
                await self._stop_retired()
            await self._finish()

    # --- phases ---

    async def _in_turns(self) -> None:
        """Make a change, and then one call after the other."""
        await self._change()
        for _ in range(12):
            await self._random.choice(self._callers).step()
            if self._random.random() < 0.1:
                await self._take_snapshot()
        if self._random.random() < 0.3:
            await self._deployment.check()

    async def _concurrently(self) -> None:
        """Make a change while all callers and the mover work."""

        async def work(caller: Caller) -> None:
            for step in range(12):
                if step < 4 or not change.done():
                    await caller.step()

        if self._random.random() < 0.3:
            await self._deployment.seal_with_marks()
        self._world.is_concurrent = True
        async with asyncio.TaskGroup() as tasks:
            change = tasks.create_task(self._change())
            tasks.create_task(self._mover.contest())
            for caller in self._callers:
                tasks.create_task(work(caller))
        self._world.is_concurrent = False
        self._world.note("", "concurrent phases")

    async def _with_ttl(self) -> None:
        """Give records a ttl, change or remove it through other instances, and wait for the records to expire."""
        world, random, caller = self._world, self._random, self._random.choice(self._callers)
        calls = [caller.write, caller.write, caller.rewrite, caller.touch, *[caller.write_raw] * world.has_raw_writes]
        if world.has_raw_writes and random.random() < 0.5:
            await caller.write_invalid()
        began = now()
        for ttl in [TTL_SECONDS] * 5 + random.choices([TTL_SECONDS, None], k=4):
            if now() < began + TTL_SECONDS / 2:  # no record may expire during a call
                await random.choice(calls if ttl else [*calls, caller.touch, caller.touch])(ttl)
                await caller.look_up()
        await self._take_snapshot()
        await asyncio.sleep(TTL_SECONDS + random.choice([0, 2]))  # entries may outlive their records for a second
        while caller.expiring:
            key = min(caller.expiring)
            while await self._admin.get(world.instances[0].users.key(key)):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            caller.expiring.remove(key)
            world.table.set(key, None)
            world.note(key, "expired records")
        for _ in range(4):
            await caller.step()

    async def _after_a_restart(self) -> None:
        """Stop all nodes and start them again, so that they load their state from snapshots and logs."""
        await self._close_snapshots(lambda scope: True)
        await asyncio.gather(*map(self._cluster.stop, self._cluster.disks))
        await asyncio.gather(*map(self._cluster.start, self._cluster.disks))
        self._world.note("operator", "restarts of the cluster")
        await self._in_turns()

    async def _finish(self) -> None:
        """Check that each version's indexes are complete once the records are corrected and it has started."""
        await self._read_snapshots()
        for version in self._versions:
            await self._deployment.correct_records(version)
        for version in self._versions:
            instance, caller = self._deployment.start(version), self._callers[0]
            assert await self._deployment.build(instance)
            report = await instance.users.check_indexes()
            assert report, f"the indexes of {instance} aren't clean after its build: {report}"
            for index in version.indexes:
                await caller.compare(caller.live(instance), index, {index.fields[0]: aegis.Interval()})
        for _ in range(LAST_CONTESTS):  # in some runs, the index of addresses is built only now
            await self._deployment.seal_with_marks()
            await self._mover.contest()
        stored = [(entry.key, entry.value) async for entry in instance.users.scan()]
        assert stored == self._world.table.find({}), f"the records differ from the model: {stored}"

    # --- the operator ---

    async def _change(self) -> None:
        """Make one or two of the operator's changes."""
        changes: dict[Callable[[], Awaitable[None]], float] = {self._deployment.roll: 6, self._deployment.drop: 0.8}
        changes |= {self._change_shards: 3} if self._sharding else {}
        for change in self._random.choices([*changes], [*changes.values()], k=self._random.choice([1, 1, 2])):
            await change()

    async def _change_shards(self) -> None:
        await change_shards(self._admin, self._sharding, self._world, self._random)

    async def _stop_retired(self) -> None:
        """Close the clients of retired instances, which also ends their background work."""
        retired = self._deployment.retired
        await self._close_snapshots(lambda scope: scope.instance in retired)
        while retired:
            await retired.pop().db.close()

    async def _stop_all(self) -> None:
        self._deployment.retired += self._world.instances
        await self._stop_retired()

    # --- snapshots ---

    async def _take_snapshot(self) -> None:
        """Open a snapshot, of all keys or of the collection, and keep it with a copy of the model."""
        world, stack, instance = self._world, AsyncExitStack(), self._random.choice(self._world.instances)
        if instance.version.indexes:
            view = await stack.enter_async_context(instance.db.snapshot(prefix=self._random.choice([None, PREFIX])))
            table = stack.enter_context(closing(Table(world.table)))
            scope = Scope("snapshot", instance, instance.users.within(view), table, world.built.moment())
            self._snapshots.append((scope, stack))
            await self._random.choice(self._callers).look_up(scope)

    async def _read_snapshots(self) -> None:
        """Look up records in each open snapshot, and close some of them."""
        for scope, _ in self._snapshots * 2:
            await self._random.choice(self._callers).look_up(scope._replace(name="older snapshot"))
        await self._close_snapshots(lambda scope: self._random.random() < 0.3)

    async def _close_snapshots(self, is_chosen: Callable[[Scope], bool]) -> None:
        for scope, stack in [*self._snapshots]:
            if is_chosen(scope):
                self._snapshots.remove((scope, stack))
                await stack.aclose()
