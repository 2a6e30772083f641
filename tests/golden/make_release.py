"""Record a release's directories and backups with every kind of data of the built-in store; see archives.py.

RELEASE/.venv/bin/python -m tests.golden.make_release tests/golden
"""

import asyncio
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from aegis_replication.crdt import ORSet, PNCounter, ResettableCounter
from tests.golden.archives import record, write_answers

ROUNDS = 12
DECADES = 50 * 365 * 86400
LAYOUTS: dict[str, dict[str, Any]] = {
    "memory": {},
    "memory-shards": {"shards": 2},
    "disk": {"store": "disk"},
    "disk-shards": {"store": "disk", "shards": 2},
}


@dataclass
class Customer:
    city: str
    visits: int = 0


class Hall(aegis.StateMachine):
    guests: set[str] = set()  # noqa: RUF012

    @aegis.command
    def book(self, guest: str) -> int:
        self.guests.add(guest)
        return len(self.guests)

    @aegis.query
    def guest_list(self) -> list[str]:
        return sorted(self.guests)


def customers_of(db: aegis.Client) -> Any:
    return db.collection("customers/", Customer, indexes=[aegis.Index("city")])


async def write_round(db: aegis.Client, number: int) -> None:
    """Change each kind of data."""
    async with db.transaction() as tx:
        await tx.put(f"key/{number:02}", f"value {number}")
        await tx.increment("key/total")
    await db.put(f"key/expiring/{number % 3}", str(number), ttl=DECADES)
    await db.delete(f"key/{number - 5:02}" if number % 2 else "key/absent")
    await customers_of(db).put(str(number % 7), Customer(["York", "Oslo"][number % 2], number))
    await db.instance(Hall, f"hall {number % 3}").book(f"guest {number}")
    await db.crdt("visits", PNCounter).increment(number + 1)
    await db.crdt("likes", ResettableCounter).increment()
    await db.crdt("tags", ORSet).add(f"tag {number}")
    if number % 2:
        await db.crdt("tags", ORSet).remove(f"tag {number - 1}")
    jobs = db.queue("jobs", int)
    await jobs.put(number, id=f"job {number}", delay=0 if number % 3 else 365 * 86400)
    if number % 6 == 1:
        await (await jobs.get(timeout=30)).bury("refused")


async def read_all(db: aegis.Client) -> dict[str, Any]:
    """Return all that `write_round` has stored, without changing any of it."""
    jobs, halls = db.queue("jobs", int), [key.decode() async for key in db.instances(Hall)]
    keys = [item async for item in db.scan(prefix="key/")]
    return {
        "keys": {item.key.decode(): item.value.decode() for item in keys},
        "expiring": [item.key.decode() for item in keys if await db.ttl(item.key)],
        "customers": {city: [each.key for each in await customers_of(db).find(city=city)] for city in ("York", "Oslo")},
        "guests": {hall: await db.instance(Hall, hall).guest_list() for hall in halls},
        "visits": await db.crdt("visits", PNCounter).value(consistency="all"),
        "likes": await db.crdt("likes", ResettableCounter).value(consistency="all"),
        "tags": sorted(await db.crdt("tags", ORSet).value(consistency="all")),
        "jobs": sorted([(job.id, job.value) async for job in jobs.jobs()]),
        "dead letters": sorted([letter.value async for letter in jobs.dead_letters()]),
    }


async def read_versions(db: aegis.Client) -> list[int]:
    return [item.version async for item in db.scan(prefix="key/")]


async def write_rounds(db: aegis.Client, numbers: range) -> None:
    for number in numbers:
        await write_round(db, number)
        await asyncio.sleep(0.05)  # snapshots are written between turns


async def fill_sole(path: Path, options: dict[str, Any]) -> None:
    """Make a stopped sole node, with its backup."""
    async with aegis.open(path, machines=[Hall], host="golden", snapshot_threshold=20, **options) as db:
        await customers_of(db).build_indexes()
        await write_rounds(db, range(ROUNDS))
        await db.backup(path.with_suffix(".backup"))
        write_answers(path, [await read_all(db), await read_versions(db)])


async def fill_cluster(path: Path, options: dict[str, Any]) -> None:
    """Make three killed nodes, of which n3 has missed the last rounds."""
    running = path.with_name("running")
    async with aegis.LocalCluster(3, directory=running, machines=[Hall], snapshot_threshold=20, **options) as cluster:
        await customers_of(db := cluster.client(timeout=30)).build_indexes()
        await write_rounds(db, range(ROUNDS - 3))
        if "shards" in options:
            await Cluster(db).wait_at_rest()
        await cluster.kill("n3")
        await write_rounds(db, range(ROUNDS - 3, ROUNDS))
        await asyncio.sleep(1)
        shutil.copytree(running, path)  # which blocks the nodes meanwhile
        await cluster.start("n3")
        write_answers(path, [await read_all(db), await read_versions(db)])
    shutil.rmtree(running)


async def fill(root: Path) -> None:
    for name, options in LAYOUTS.items():
        await fill_sole(root / name, options)
        await fill_cluster(root / f"cluster-{name}", options)


if __name__ == "__main__":
    record(release=fill)
