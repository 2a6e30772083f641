"""The background removal of index entries: what it spares, its pace, and its effect on `close`."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial, wraps
from itertools import count
from typing import Any
from unittest.mock import AsyncMock

import pytest

import aegis_replication as aegis
from aegis_replication._client.collections.indexes import cleanup
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

INDEXES = [aegis.Index("email", unique=True)]


@dataclass
class User:
    email: str


@dataclass
class LowercasedUser(User):
    def __post_init__(self) -> None:
        self.email = self.email.lower()


def in_virtual_time(test: Callable[..., Awaitable[None]]) -> Any:
    return wraps(test)(lambda **arguments: run(test(**arguments)))


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup, "STEP_ENTRIES", 8)
    monkeypatch.setattr(cleanup, "WRITES_PER_STEP", 1)


@asynccontextmanager
async def cluster_of(**options: Any) -> AsyncIterator[aegis.LocalCluster]:
    async with aegis.LocalCluster(1, **options) as cluster:
        await users_of(cluster.client()).build_indexes()
        yield cluster


def users_of(db: aegis.Client, kind: type[User] = User) -> Any:
    return db.collection("users/", kind, indexes=INDEXES)


async def entry_count(db: aegis.Client) -> int:
    return await db.count(prefix=users_of(db)._indexes.declared[0].entries)


async def leave_orphans(db: aegis.Client, number: int) -> None:
    """Store `number` records, and remove them without their entries."""
    await asyncio.gather(*[users_of(db).put(f"old{each}", User(f"old{each}@x")) for each in range(number)])
    await db.delete_range(prefix="users/old")


async def cleaned(db: aegis.Client) -> None:
    """Wait for the client's background cleanups."""
    while cleanup.STARTED.get(db._exchange):
        await db.get("any")


async def seconds_to_close(db: aegis.Client) -> float:
    """Close `db`, and return the virtual time that this took."""
    began = asyncio.get_running_loop().time()
    await db.close()
    return asyncio.get_running_loop().time() - began


# --- what is removed ---


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"shards": 2}], ids=["one group", "shards"])
@in_virtual_time
async def test_a_lookup_keeps_the_entry_of_a_record_that_its_class_reads_differently(options: Any) -> None:
    async with cluster_of(**options) as cluster:
        db = cluster.client()
        await users_of(db).put("ada", User("Ada@x"))

        await users_of(db, LowercasedUser).find(email=aegis.Interval())
        await cleaned(db)

        assert await users_of(db).find_one(email="Ada@x")
        with pytest.raises(aegis.UniqueViolation):
            await users_of(db).put("eve", User("Ada@x"))


@pytest.mark.long
@in_virtual_time
async def test_a_sweep_keeps_the_entry_of_a_record_that_its_class_reads_differently() -> None:
    async with cluster_of(shards=2) as cluster:
        db = cluster.client()
        await users_of(db).put("ada", User("Ada@x"))
        await leave_orphans(db, 3)

        await users_of(db, LowercasedUser).put("bob", LowercasedUser("bob@x"), ttl=100)
        await cleaned(db)

        assert await entry_count(db) == 2
        assert await users_of(db).find_one(email="Ada@x")


@in_virtual_time
async def test_a_repair_removes_an_entry_that_does_not_match_its_record() -> None:
    async with cluster_of() as cluster:
        db = cluster.client()
        await users_of(db).put("ada", User("Ada@x"))

        report = await users_of(db, LowercasedUser).check_indexes(repair=True)

        assert (report.stale, report.missing, await entry_count(db)) == (1, 1, 1)


# --- the pace of sweeps ---


@pytest.mark.long
@in_virtual_time
async def test_the_steps_that_become_due_during_a_sweep_run_together_in_the_next(monkeypatch: Any) -> None:
    async def claim(client: Any, index: Any, steps: int) -> Any:
        claims.append(steps)
        if len(claims) == 1:
            await asyncio.gather(*[users_of(db).put(f"{each}", User(f"z{each}@x"), ttl=100) for each in range(9)])
        return await claim_entries(client, index, steps)

    claim_entries, claims = cleanup._claim_entries, list[int]()
    monkeypatch.setattr(cleanup, "_claim_entries", claim)
    monkeypatch.setattr(cleanup, "OWN_STEPS_MAX", 7)
    async with cluster_of(shards=2) as cluster:
        db = cluster.client()
        await leave_orphans(db, 70)

        await users_of(db).put("ada", User("z@x"), ttl=100)
        await cleaned(db)

        assert (claims, await entry_count(db)) == ([1, 7], 70 - 8 * 8 + 10)


@pytest.mark.long
@pytest.mark.parametrize(("left_max", "steps"), [(20, 6), (2, 4)])
@in_virtual_time
async def test_clients_that_sweep_at_once_leave_their_steps_to_the_next(
    left_max: int, steps: int, monkeypatch: Any
) -> None:
    async def cas_together(db: aegis.Client, *arguments: Any, **options: Any) -> Any:
        await all_have_listed.wait()
        return await aegis.Client.cas(db, *arguments, **options)

    async def write(db: aegis.Client) -> None:
        await users_of(db).put(key := f"z{next(numbers)}", User(key), ttl=100)
        await cleaned(db)

    monkeypatch.setattr(cleanup, "LEFT_STEPS_MAX", left_max)
    async with cluster_of(shards=2) as cluster:
        db, rivals = cluster.client(), [cluster.client() for _ in range(5)]
        numbers, all_have_listed = count(), asyncio.Barrier(len(rivals))
        for rival in rivals:
            monkeypatch.setattr(rival, "cas", partial(cas_together, rival))
        await leave_orphans(db, 70)

        await asyncio.gather(*map(write, rivals))
        await write(db)
        assert await entry_count(db) == 70 - 8 * steps + 6

        await write(db)
        assert await entry_count(db) == 70 - 8 * (steps + 1) + 7


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"shards": 2}], ids=["one group", "shards"])
@in_virtual_time
async def test_a_client_that_writes_once_finishes_its_sweep_before_it_closes(options: Any) -> None:
    async with cluster_of(**options) as cluster:
        await leave_orphans(cluster.client(), 5)

        async with cluster.client() as db:
            await users_of(db).put("ada", User("ada@x"), ttl=100)

        assert await entry_count(cluster.client()) == 1


# --- closing ---


@pytest.mark.long
@in_virtual_time
async def test_close_gives_up_on_a_sweep_that_does_not_end(monkeypatch: Any) -> None:
    monkeypatch.setattr(cleanup, "find_removable", lambda *arguments: asyncio.Event().wait())
    async with cluster_of(shards=2) as cluster:
        await users_of(cluster.client()).put("bob", User("bob@x"))
        await users_of(db := cluster.client()).put("ada", User("ada@x"), ttl=100)

        assert await seconds_to_close(db) == pytest.approx(cleanup.CLOSE_SECONDS, abs=0.1)


@pytest.mark.long
@in_virtual_time
async def test_a_close_that_is_cancelled_during_a_sweep_closes_at_once(monkeypatch: Any) -> None:
    monkeypatch.setattr(cleanup, "_sweep_while_due", lambda *_: asyncio.Event().wait())
    async with cluster_of(shards=2) as cluster:
        await users_of(db := cluster.client()).put("ada", User("ada@x"), ttl=100)

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(db.close(), cleanup.CLOSE_SECONDS / 2)

        with pytest.raises(aegis.Unavailable, match="closed"):
            await db.get("any")


@pytest.mark.long
@in_virtual_time
async def test_only_a_share_of_the_writes_starts_a_sweep(monkeypatch: Any) -> None:
    monkeypatch.setattr(cleanup, "WRITES_PER_STEP", 4)
    monkeypatch.setattr(cleanup, "_sweep_while_due", sweep := AsyncMock())
    async with cluster_of(shards=2, seed=1) as cluster:
        (db := cluster.client())._random.seed(1)

        for number in range(40):
            await users_of(db).put(str(number), User(str(number)), ttl=100)
            await cleaned(db)

        assert 0 < sweep.call_count < 20


@pytest.mark.long
@in_virtual_time
async def test_a_denied_sweep_is_not_repeated(monkeypatch: Any) -> None:
    monkeypatch.setattr(cleanup, "find_removable", find := AsyncMock(side_effect=aegis.PermissionDenied("no role")))
    async with cluster_of(shards=2) as cluster:
        await users_of(db := cluster.client()).put("bob", User("bob@x"))

        for name in ("ada", "eve"):
            await users_of(db).put(name, User(name), ttl=100)
            await asyncio.sleep(1)

        assert find.call_count == 1


@in_virtual_time
async def test_a_failed_sweep_disturbs_neither_the_next_one_nor_close(monkeypatch: Any) -> None:
    async def fail(*arguments: Any) -> None:
        attempts.append(arguments)
        raise aegis.Unavailable("no leader")

    attempts: list[Any] = []
    monkeypatch.setattr(cleanup, "find_removable", fail)
    async with cluster_of(shards=2) as cluster:
        await users_of(db := cluster.client()).put("bob", User("bob@x"))
        await users_of(db).put("ada", User("ada@x"), ttl=100)
        await cleaned(db)

        await users_of(db).put("eve", User("eve@x"), ttl=100)
        await db.close()

        assert len(attempts) == 2


@pytest.mark.long
@in_virtual_time
async def test_close_does_not_wait_for_other_cleanups() -> None:
    async with cluster_of(shards=2) as cluster:
        await users_of(db := cluster.client()).put("ada", User("ada@x"), ttl=100)
        await cleaned(db)

        indexes = users_of(db)._indexes
        cleanup.clean_in_background(indexes.client, indexes.declared[0], partial(asyncio.Event().wait))

        assert await seconds_to_close(db) < 0.1
