"""Concurrent writers leave no duplicate and no missing index entry while nodes are killed and shards split.

The verdict doesn't use `check_indexes`. It compares the raw keys with what the writers were told, and with SQLite.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable
from contextlib import closing, suppress
from itertools import count
from random import Random
from typing import Any

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from aegis_replication.partition.encoding import encode
from tests.support.index_model import EPOCH, Home, Table, User
from tests.support.index_mutants import CONCURRENT
from tests.support.variants import long
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

SHARDS: dict[str, Any] = {"none": None, "hash": 2, "range": aegis.Sharding(strategy="range")}
WRITERS, SHARED_KEYS = 4, ["shared1", "shared2", "shared3"]
EMAILS, CITIES = [f"mail{number}" for number in range(9)], ["Hull", "Leeds", "York"]
INDEXES = [aegis.Index("email", unique=True), aegis.Index("city", "age")]
PATIENCE_SECONDS = 60


def users_of(db: aegis.Client) -> Any:
    return db.collection("users/", User, indexes=INDEXES)


class Run:
    """Writers that compete for a few addresses and keys, an auditor, and the faults."""

    def __init__(self, cluster: aegis.LocalCluster, seed: int) -> None:
        self.cluster, self.random, self.db = cluster, Random(seed), cluster.client(timeout=PATIENCE_SECONDS)
        self.db._random.seed(seed)
        self.applied: dict[str, list[User | None]] = defaultdict(list)  # by key, in the order of the replies
        self.seen, self.notes, self.is_running = Counter[str](), count(), True
        self.write_began = asyncio.Event()

    async def write(self, writer: int) -> None:
        """Write shared and own keys. Half of the writers time out during an outage, so outcomes become unknown."""
        db = self.cluster.client(timeout=PATIENCE_SECONDS if writer % 2 else 0.1)
        db._random.seed(self.random.random())
        users, keys = users_of(db), [*SHARED_KEYS, f"own{writer}a", f"own{writer}b"]

        async def in_transaction(changes: dict[str, User | None]) -> None:
            async with db.transaction() as tx:
                for key, user in changes.items():
                    await (users.within(tx).put(key, user) if user else users.within(tx).delete(key))

        while self.is_running:
            changes = {key: self._user() for key in self.random.sample(keys, self.random.choice([1, 1, 2]))}
            if len(changes) == 1:
                [(key, user)] = changes.items()
                await self._record(users.put(key, user) if user else users.delete(key), changes)
            else:
                await self._record(in_transaction(changes), changes)
            await asyncio.sleep(self.random.choice([0, 0, 0.1]))

    def _user(self) -> User | None:
        email, city, age = self.random.choice(EMAILS), self.random.choice(CITIES), self.random.randrange(2)
        return User(email, city, age, EPOCH, Home(0), next(self.notes)) if self.random.random() < 0.8 else None

    async def _record(self, write: Awaitable[Any], changes: dict[str, User | None]) -> None:
        """Wait for the final outcome of a write, and record its changes if it was applied."""
        self.write_began.set()
        try:
            await write
            outcome = "applied"
        except aegis.OutcomeUnknown as error:
            self.seen["unknown"] += 1
            outcome = "applied" if await error.settle(timeout=PATIENCE_SECONDS) else "failed"
        except aegis.UniqueViolation:
            outcome = "violation"
        except aegis.Retryable, aegis.DeadlineExceeded:
            outcome = "failed"
        self.seen[outcome] += 1
        for key, user in changes.items() if outcome == "applied" else ():
            self.applied[key].append(user)

    async def audit(self) -> None:
        """Check snapshots, since later writes can hide a duplicate or a missing entry."""
        while self.is_running:
            with suppress(aegis.Retryable):
                async with self.db.snapshot() as view:
                    check_raw_keys({item.key: item.value async for item in view.scan(prefix="")})
                self.seen["audit"] += 1
            await asyncio.sleep(0.05)

    async def inject_faults(self, rounds: int) -> None:
        """In each round, split a shard among the records or entries, and kill some or all nodes meanwhile."""
        for _ in range(rounds):
            await asyncio.sleep(self.random.uniform(0.1, 0.3))
            await self._amid_a_write()
            splitting = asyncio.create_task(self._split())
            await self._amid_a_write()
            victims = self.random.sample([*self.cluster.nodes], self.random.randint(1, 3))
            await asyncio.gather(*map(self.cluster.kill, victims))
            await asyncio.sleep(self.random.uniform(0.1, 0.5))
            for victim in victims:
                await self.cluster.start(victim)
            await splitting
        self.is_running = False

    async def _amid_a_write(self) -> None:
        """Wait for a random point of the next write. A write takes no virtual time, so count turns of the loop."""
        self.write_began.clear()
        await self.write_began.wait()
        for _ in range(self.random.randrange(40)):
            await asyncio.sleep(0)

    async def _split(self) -> None:
        if await self.db.shard_map() is not None:
            key = self.random.choice([item.key async for item in self.db.scan(prefix="")])
            with suppress(aegis.InvalidCommand, aegis.ChangeRefused, aegis.OutcomeUnknown):  # a shard may begin there
                await Cluster(self.db).split(await self.db.shard_of(key), at=key)
                self.seen["split"] += 1

    async def check_final_state(self) -> None:
        """Compare the records with the applied writes, and the lookups with SQLite's on these records."""
        records = check_raw_keys({item.key: item.value async for item in self.db.scan(prefix="")})
        for key in {*records, *self.applied}:
            possible = self.applied[key] if key in SHARED_KEYS else self.applied[key][-1:]
            assert records.get(key) in possible, f"{key} holds {records.get(key)}"
        table, users = Table(), users_of(self.db)
        with closing(table.sql):
            for key, user in records.items():
                table.put(key, user)
            for field, values, order in [("email", EMAILS, ()), ("city", CITIES, ("age",))]:
                for value in values:
                    found = [(entry.key, entry.value) for entry in await users.find({field: value})]
                    assert found == table.find({field: value}, order)


def check_raw_keys(stored: dict[bytes, bytes]) -> dict[str, User]:
    """Check that the addresses differ, and that the entries are exactly those of the records. Return the records."""
    records = {
        key.decode().removeprefix("users/"): msgspec.json.decode(value, type=User)
        for key, value in stored.items()
        if key.startswith(b"users/")
    }
    emails = [user.email for user in records.values()]
    assert len(emails) == len({*emails}), f"duplicate addresses: {records}"
    for index, field in [(b"unique email:str", "email"), (b"city:str,age:int", "city")]:
        prefix = b"__aegis__/index/users/\0" + index + b"\0e"  # as docs/internals/data-files.md describes it
        entries = [(value[1:].decode(), key[len(prefix) :]) for key, value in stored.items() if key.startswith(prefix)]
        assert sorted(owner for owner, _ in entries) == sorted(records), f"{index}: {entries} for {records}"
        for owner, values in entries:
            assert values.startswith(encode(getattr(records[owner], field))), f"{values} for {records[owner]}"
    return records


async def write_under_faults(shards: str, seed: int, rounds: int) -> Counter[str]:
    """Run writers and faults on three new nodes, check the result, and return what has occurred."""
    async with aegis.LocalCluster(3, shards=SHARDS[shards], seed=seed) as cluster:
        test = Run(cluster, seed)
        await users_of(test.db).build_indexes()
        async with asyncio.TaskGroup() as tasks:
            for work in (*map(test.write, range(WRITERS)), test.audit(), test.inject_faults(rounds)):
                tasks.create_task(work)
        await test.check_final_state()
        return test.seen


@pytest.mark.parametrize(
    ("shards", "seed", "rounds"),
    [
        ("none", 1, 6),
        pytest.param("hash", 2, 4, marks=pytest.mark.long),
        *long(*((shards, seed, 16) for shards in SHARDS for seed in range(10, 12))),
    ],
)
def test_concurrent_writers_leave_no_duplicate_and_no_missing_entry(shards: str, seed: int, rounds: int) -> None:
    seen = run(write_under_faults(shards, seed, rounds))

    assert min(seen["applied"], seen["violation"], seen["audit"]) >= rounds, seen
    assert seen["failed"], seen
    assert seen["split"] or shards == "none", seen


@pytest.mark.long
@pytest.mark.parametrize("name", CONCURRENT)
def test_raw_keys_reveal_the_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*CONCURRENT[name])

    with pytest.raises(ExceptionGroup) as raised:
        run(write_under_faults("range", 1, 16))

    assert raised.group_contains(AssertionError)
