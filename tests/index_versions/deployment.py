"""The operator's work: starting and stopping instances, dropping and checking indexes, and changing shards."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from random import Random

import aegis_replication as aegis
from aegis_replication._keys.indexes.marks import UNSEALED_MS
from aegis_replication.cluster import Cluster
from tests.application.cluster import SimulatedCluster
from tests.index_versions.callers import KEYS_PER_CALLER, Caller, World
from tests.index_versions.versions import BY_EMAIL, Instance, Version

INSTANCES = 3
TIMEOUT_SECONDS = 30.0


class _Killed(Exception):
    """Ends a build between two of its steps."""


class Deployment:
    """Replaces the instances one at a time, towards a version that changes at random, often before all run it."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        versions: Sequence[Version],
        callers: Sequence[Caller],
        world: World,
        random: Random,
    ) -> None:
        self._cluster, self._versions, self._callers = cluster, versions, callers
        self._world, self._random = world, random
        self._target, self._numbers = random.choice(versions), count(1)
        self.retired: list[Instance] = []  # they get no new calls, and are still to be closed

    async def roll(self) -> None:
        """Start one instance, or two at once, and retire as many of the oldest."""
        world, random = self._world, self._random
        if random.random() < 0.6:
            self._target = random.choice(self._versions)
        started = [self.start(self._target) for _ in range(random.choice([1, 1, 2]))]
        for instance in started:
            await self._probe(instance)
        results = await asyncio.gather(*[self.build(each, may_be_killed=True) for each in started])
        for instance, is_built in zip(started, results, strict=True):
            if not is_built and not world.is_concurrent and random.random() < 0.7:
                await self.correct_records(instance.version)
                is_built = await self.build(instance)
            if not is_built and random.random() < 0.5 and world.instances[1:]:
                world.note(instance, "rollbacks after a failed build")
                self._retire(instance)
        while len(world.instances) > INSTANCES:
            self._retire(world.instances[0])

    def start(self, version: Version) -> Instance:
        """Return a new instance, which serves calls even before its build has ended."""
        name = f"app{next(self._numbers)}"
        instance = Instance(name, version, self._cluster.connect(name, TIMEOUT_SECONDS))
        self._world.instances.append(instance)
        self._world.note(instance, f"starts of {version.name}")
        return instance

    async def build(self, instance: Instance, *, may_be_killed: bool = False) -> bool:
        """Call `build_indexes`, and return whether it has succeeded. Only the records of a new index can fail it."""
        world, table, indexes = self._world, self._world.table, instance.version.indexes
        new = [index for index in indexes if index not in world.built]
        obstacles = {aegis.UniqueViolation: table.duplicates(new), aegis.InvalidValue: [*table.invalid] if new else []}

        def progress(step: aegis.IndexProgress) -> None:
            if may_be_killed and self._random.random() < 0.04:
                raise _Killed

        try:
            await instance.users.build_indexes(progress=progress)
        except _Killed:
            world.note(instance, "interrupted builds")
        except (aegis.UniqueViolation, aegis.InvalidValue) as error:
            is_explained = new if world.is_concurrent else obstacles[type(error)]
            assert is_explained, f"{instance} failed to build {new} for no reason"
            world.note(instance, f"builds that raised {type(error).__name__}", error)
        else:
            assert world.is_concurrent or not any(obstacles.values()), f"{instance} built {new} despite {obstacles}"
            for index in indexes:
                world.built.add(index)
            world.note(instance, "builds of new indexes" if new else "builds with no new index", new)
            return True
        await self._probe(instance)
        return False

    async def seal_with_marks(self) -> None:
        """Store a duplicate past the built index of addresses, and repair that. The duplicate keeps its mark."""
        world, random = self._world, self._random
        able = [each for each in world.instances if BY_EMAIL in each.version.indexes]
        if world.has_raw_writes and able and BY_EMAIL in world.built:
            await random.choice(self._callers).write_duplicates()
            await asyncio.sleep(UNSEALED_MS / 1000)  # virtual time; the shards refuse an earlier seal
            await self.build(random.choice(able))

    async def drop(self) -> None:
        """Let one instance drop the indexes that it doesn't declare, although others may still use them."""
        instance = self._random.choice(self._world.instances)
        self._world.built.keep_only(instance.version.indexes)
        for name in await instance.users.drop_undeclared_indexes():
            self._world.note(instance, "dropped indexes", name)

    async def check(self) -> None:
        """Compare the report of `check_indexes` with the model. No caller may write meanwhile."""
        world, table, instance = self._world, self._world.table, self._random.choice(self._world.instances)
        indexes, repair = instance.version.indexes, self._random.random() < 0.3
        if indexes and all(index in world.built for index in indexes):
            report = await instance.users.check_indexes(repair=repair)
            # An invalid record keeps its entries, so a single valid record can be reported as its duplicate.
            rivals = Counter(each.other_key for each in report.duplicates)
            pairs = [each for each in report.duplicates if rivals[each.other_key] > (each.other_key in table.invalid)]
            listed = {key for each in pairs for key in (each.key, each.other_key)} - {*table.invalid}
            expected = {key for keys in table.duplicates(indexes) for key in keys}
            assert listed == expected, f"{instance} must report the duplicates {expected}: {report}"
            assert len(report.invalid) == len(table.invalid), f"{instance} must report {table.invalid}: {report}"
            world.note(instance, "repairs" if repair else "checks", report)

    async def correct_records(self, version: Version) -> None:
        """Delete the invalid records, and all but a random one of each group of duplicates, through any instance."""
        table = self._world.table
        while groups := table.duplicates(version.indexes) or [[key] for key in sorted(table.invalid)]:
            key = self._random.choice(groups[0])
            await self._callers[key // KEYS_PER_CALLER].delete(key)

    async def _probe(self, instance: Instance) -> None:
        """Find out which of the instance's indexes are built, as some may be after a build that failed."""
        caller = self._callers[0]
        for index in instance.version.indexes:
            query = {index.fields[0]: "nobody's"}
            if index not in self._world.built and await caller.compare(caller.live(instance), index, query):
                self._world.built.add(index)

    def _retire(self, instance: Instance) -> None:
        self._world.instances.remove(instance)
        self.retired.append(instance)


async def change_shards(db: aegis.Client, sharding: aegis.Sharding, world: World, random: Random) -> None:
    """Enable shards, or else merge two, or split one at a stored key: a record's or an index's."""
    cluster, shards = Cluster(db), await db.shard_map()
    if shards is None:
        await cluster.enable_shards(sharding)
        world.note("operator", "times that shards were enabled", sharding)
        return
    rows = (await cluster.shards()).shards
    with suppress(aegis.ChangeRefused, aegis.InvalidCommand):  # a shard may begin at the key
        if len(rows) > random.randint(1, 3):
            await cluster.merge(shard := random.choice(rows).id)
            world.note("operator", "merges", shard)
        elif keys := [item.key async for item in db.scan(prefix=random.choice(["", "users/"]))]:
            key = random.choice(keys)
            await cluster.split(await db.shard_of(key), at=key)
            world.note("operator", "splits", key)
