"""The round trips between nodes that common calls wait for. docs/performance.md lists the same numbers."""

import asyncio
from dataclasses import dataclass

import pytest

import aegis_replication as aegis
from aegis_replication.transport.memory import MemoryPeerTransport
from tests.support import variants
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

ROUND_TRIP_SECONDS = 0.02


@dataclass
class User:
    email: str
    city: str
    joined: int


async def transfer(tx):
    await tx.increment("a", -1)
    await tx.increment("b", 1)


async def transfer_in_block(db):
    async with db.transaction() as tx:
        await transfer(tx)


async def lock_and_release(db):
    async with db.lock("lock"):
        pass


async def claim_and_acknowledge(queue):
    await (await queue.get()).ack()


def calls_of(db, users, queue):
    """Return each call, which takes a new number, with its round trips without shards and with hash shards."""
    return {
        "put": (lambda n: db.put("k", "v"), 1, 1),
        "get": (lambda n: db.get("k"), 1, 1),
        "list": (lambda n: users.list(limit=20), 1, 1),
        "batch": (lambda n: db.batch().put("a", "1").put("b", "1").commit(), 1, 2),
        "transact": (lambda n: db.transact(transfer), 1, 2),
        "transact with one read": (lambda n: db.transact(lambda tx: tx.get("a")), 1, 1),
        "transaction block": (lambda n: transfer_in_block(db), 3, 4),
        "indexed insert": (lambda n: users.put(n, User(f"{n}@a", "York", n)), 1, 2),
        "indexed update": (lambda n: users.put(n, User(f"{n}@a", "York", n + 1)), 1, 2),
        "update of a unique field": (lambda n: users.put(n, User(f"{n}@b", "York", n)), 1, 2),
        "find": (lambda n: users.find(city="York", limit=3), 1, 1),
        "find by all fields": (lambda n: users.find(city="York", joined=n), 1, 1),
        "find_one by a unique value": (lambda n: users.find_one(email=f"{n}@b"), 1, 1),
        "indexed delete": (lambda n: users.delete(n), 1, 2),
        "lock and release": (lambda n: lock_and_release(db), 2, 2),
        "put of a job": (queue.put, 1, 1),
        "claim and acknowledgement": (lambda n: claim_and_acknowledge(queue), 2, 2),
    }


@variants.quick("4")
@pytest.mark.parametrize("shards", [None, 4])
def test_common_calls_take_the_documented_number_of_round_trips(shards, monkeypatch):
    send = MemoryPeerTransport.send

    def send_later(transport, target, packet, *, bulk):
        transport.loop.now += 1e-7  # timers with one deadline run in any order
        transport.loop.call_later(ROUND_TRIP_SECONDS / 2, lambda: send(transport, target, packet, bulk=bulk))

    async def round_trips(call, number):
        await asyncio.sleep(5 * ROUND_TRIP_SECONDS)  # the previous call's background work
        began = asyncio.get_running_loop().time()
        await call(number)
        return round((asyncio.get_running_loop().time() - began) / ROUND_TRIP_SECONDS)

    async def main():
        async with aegis.LocalCluster(3, shards=shards, seed=1) as cluster:
            db = cluster.client()
            indexes = [aegis.Index("email", unique=True), aegis.Index("city", "joined")]
            users = db.collection("users/", User, key=int, indexes=indexes)
            await users.build_indexes()
            monkeypatch.setattr(MemoryPeerTransport, "send", send_later)
            calls = calls_of(db, users, db.queue("jobs", int))

            # A first call may also open sessions, so the median counts.
            found = {
                name: sorted([await round_trips(call, number) for number in range(5)])[2]
                for name, (call, *_) in calls.items()
            }

            assert found == {name: row[2 if shards else 1] for name, row in calls.items()}

    run(main())
