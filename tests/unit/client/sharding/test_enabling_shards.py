"""A running client continues when its cluster gains shards. The nodes are real, and run in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import Client, Index, LocalCluster
from aegis_replication._client.admin.frozen_copy import FrozenCopy
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._core.protocol import wire
from aegis_replication.cluster import Cluster
from aegis_replication.crdt import PNCounter
from aegis_replication.errors import Conflict, OutcomeUnknown, Unavailable
from aegis_replication.transaction import TransactionCoordinator, Write
from tests.support import variants, virtual_time
from tests.support.fake_resources import FakeResource
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401

KEYS = [b"key/%02d" % number for number in range(20)]


class Account(aegis.StateMachine):
    balance: int = 0

    @aegis.command
    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


@dataclass
class User:
    email: str


class FaultyDialer(LocalDialer):
    """Drops all replies while `is_deaf`, and connects only to the nodes in `reachable`."""

    is_deaf = False
    reachable = ("n1", "n2", "n3")

    async def dial(self, address: str, *, on_replies: Any, **options: Any) -> Any:
        if address not in self.reachable:
            raise Unavailable(f"{address} is unreachable")
        return await super().dial(address, on_replies=lambda packets: self.is_deaf or on_replies(packets), **options)


class Lab:
    """A cluster without shards, an operator's client `admin`, and an application's client `db`."""

    def __init__(self, cluster: LocalCluster, strategy: str, directory: Path) -> None:
        self.cluster, self.strategy, self.directory = cluster, strategy, directory
        self.admin, self.dialer = cluster.client(), FaultyDialer(cluster._local_ports)
        self.db = Client(self.dialer, cluster.nodes, timeout=30, login=Login("", insecure=True), random=Random(1))

    async def enable(self) -> None:
        """Give the cluster three shards, each with some of KEYS."""
        operator = Cluster(self.admin)
        if self.strategy == "hash":
            await operator.enable_shards(3)
        else:
            await operator.enable_shards(strategy="range")
            await operator.split(2, at=KEYS[14])
            await operator.split(2, at=KEYS[7])

    async def repeat_during_change(self, *steps: Callable[[], Awaitable[Any]]) -> list[list[Any]]:
        """Repeat each step from before the change until after it, and return the results of each."""

        async def repeat(step: Callable[[], Awaitable[Any]]) -> list[Any]:
            results = [await step()]
            while not enabling.done():
                await asyncio.sleep(0.1)
                results.append(await step())
            return [*results, await step()]

        await self.db.count()
        enabling = asyncio.create_task(self.enable())
        return (await asyncio.gather(enabling, *map(repeat, steps)))[1:]

    async def fill(self) -> None:
        await asyncio.gather(*(self.db.put(key, "0") for key in KEYS))


def story(test: Callable[[Lab, Client], Awaitable[None]]) -> Any:
    async def main(strategy: str, directory: Path) -> None:
        async with LocalCluster(3, machines=[Account], seed=1, timeout=30) as cluster, asyncio.timeout(120):
            lab = Lab(cluster, strategy, directory)
            async with lab.db:
                await test(lab, lab.db)

    @pytest.mark.parametrize("strategy", ["hash", *variants.long("range")])
    def wrapper(strategy: str, tmp_path: Path) -> None:
        virtual_time.run(main(strategy, tmp_path))

    return wrapper


async def token_of(lock: Any) -> int:
    async with lock as held:
        return held.token


# --- calls ---


@pytest.mark.long
@story
async def test_calls_during_the_change_succeed_and_are_applied_once(lab: Lab, db: Client) -> None:
    await lab.fill()
    visits = db.crdt("visits", PNCounter)

    async def transfer(tx: aegis.Transaction) -> None:
        assert await tx.count(prefix="key/") == len(KEYS)
        await tx.increment(KEYS[0], -1)
        await tx.increment(KEYS[-1], 1)

    async def total() -> int:
        async with db.snapshot(prefix="key/") as view:
            return sum([int(each.value) async for each in view.scan()])

    counts, everywhere, balances, transfers, updates, totals, members, *reads = await lab.repeat_during_change(
        lambda: db.increment("count"),
        lambda: db.increment("everywhere", consistency="all"),
        lambda: db.instance(Account, "ada").deposit(1),
        lambda: db.transact(transfer),
        visits.increment,
        total,
        db.members,
        lambda: db.count(prefix="key/"),
        lambda: db.count(prefix="key/", consistency="one"),
        lambda: db.count(prefix="key/", consistency="all"),
    )

    for sums in (counts, everywhere, balances):
        assert sums == [*range(1, len(sums) + 1)]
    assert int((await db.get(KEYS[-1])).value) == len(transfers)
    assert await visits.value(consistency="all") == len(updates)
    assert {*totals} == {0}
    assert {len(each.members) for each in members} == {3}
    assert {count for results in reads for count in results} == {len(KEYS)}


@pytest.mark.long
@story
async def test_first_call_of_an_idle_client_sees_the_shards(lab: Lab, db: Client) -> None:
    await lab.fill()
    idle = [lab.cluster.client() for _ in range(8)]
    assert [await each.shard_of("k") for each in idle] == [1] * 8

    await lab.enable()

    assert len(await idle[0].shard_map()) == 3
    assert len({await idle[0].shard_of(key) for key in KEYS}) == 3
    assert all(await idle[1].get_many(KEYS))
    assert await idle[2].count(max_staleness=10) == len(KEYS)
    assert (await idle[3].backup(lab.directory / "backup")).shards == 3
    assert await idle[4].batch().put(KEYS[0], "1").put(KEYS[-1], "1").commit()
    assert await idle[5].delete_range(prefix="key/") == len(KEYS)
    assert all(await asyncio.gather(*(token_of(idle[6].lock(key, timeout=5)) for key in KEYS[:6])))
    assert not (await idle[7].unsettled_transactions()).silent_shards
    assert idle[7]._dispatcher.routes.map is not None


@pytest.mark.long
@story
async def test_write_whose_reply_was_lost_returns_its_result_after_the_change(lab: Lab, db: Client) -> None:
    await lab.fill()
    lab.dialer.is_deaf, lab.dialer.reachable = True, ()
    writes = asyncio.gather(*(db.increment(key) for key in KEYS))
    with pytest.raises(OutcomeUnknown) as applied:
        await db.increment("applied", 7, timeout=0.01)

    await lab.enable()
    lab.dialer.is_deaf, lab.dialer.reachable = False, tuple(lab.cluster.nodes)

    assert await writes == [1] * len(KEYS)
    assert {each.value for each in await db.get_many(KEYS)} == {b"1"}
    assert await applied.value.settle() == (True, 7)


@variants.quick("live session")
@pytest.mark.parametrize("restarts", [False, True], ids=["live session", "restored session"])
def test_write_in_flight_is_resent_unchanged_to_generation_1_of_shard_2(tmp_path: Path, restarts: bool) -> None:
    async def main() -> None:
        async with LocalCluster(3, directory=tmp_path, seed=1, timeout=30) as cluster:
            lab = Lab(cluster, "hash", tmp_path)
            async with lab.db as db:
                await db.increment("k")
                lab.dialer.is_deaf, lab.dialer.reachable = True, ()
                with patch.object(db._exchange, "send", wraps=db._exchange.send) as send:
                    write = asyncio.create_task(db.increment("k"))
                    await asyncio.sleep(0.05)
                    assert (await lab.admin.get("k")).value == b"2"

                    await Cluster(lab.admin).enable_shards(1)
                    for node in [*cluster.nodes] if restarts else ():
                        await cluster.kill(node)
                        await cluster.start(node)
                    lab.dialer.is_deaf, lab.dialer.reachable = False, tuple(cluster.nodes)

                    assert (await write, (await db.get("k")).value) == (2, b"2")
                sent = [each.args for each in send.call_args_list if each.args[0].kind == wire.COMMAND]
                assert {call for call, *_ in sent} == {sent[0][0]}
                assert {each[2:] for each in sent} == {(1, b""), (2, wire.GENERATION.pack(1))}

    virtual_time.run(main())


@pytest.mark.long
@story
async def test_write_that_never_arrived_settles_as_not_applied(lab: Lab, db: Client) -> None:
    await lab.fill()
    lab.dialer.reachable = ()
    for link in db._exchange.all_links():
        link.connection.send = lambda packet: None
    with pytest.raises(OutcomeUnknown) as lost:
        await db.put("lost", "1", timeout=0.01)

    await lab.enable()
    lab.dialer.reachable = tuple(lab.cluster.nodes)

    assert not (await lost.value.settle()).is_applied
    assert await db.get("lost") is None


@pytest.mark.long
@story
async def test_client_avoids_a_node_that_has_not_enabled_shards(lab: Lab, db: Client) -> None:
    await lab.fill()
    late = min(lab.cluster.nodes.keys() - {lab.cluster.leader})
    await db.status()
    lab.cluster.partition([late])

    await Cluster(lab.admin).enable_shards(1, strategy=lab.strategy, wait=False)

    assert [await db.increment(key) for key in KEYS] == [1] * len(KEYS)
    assert {each.error for each in await db.status()} == {"", f"{late} is still enabling shards"}
    lab.cluster.heal()
    assert await db.increment("k", consistency="all") == 1


@pytest.mark.long
@story
async def test_change_does_not_extend_the_timeout_of_a_call(lab: Lab, db: Client) -> None:
    await lab.fill()
    await lab.enable()
    db._dispatcher.routes._adopt = lambda routes, address: None
    now = asyncio.get_running_loop().time
    began = now()

    with pytest.raises(Unavailable, match="timed out"):
        await db.put("k", "v", timeout=1)

    assert 0.5 < now() - began < 1.01


@pytest.mark.long
@story
async def test_backup_that_is_interrupted_by_the_change_restarts_with_shards(lab: Lab, db: Client) -> None:
    await lab.fill()
    copy = FrozenCopy.copy

    async def copy_after_change(*arguments: Any) -> Any:
        if not arguments[1].shards:
            await lab.enable()
        return await copy(*arguments)

    with patch.object(FrozenCopy, "copy", copy_after_change):
        assert (await db.backup(lab.directory / "backup")).shards == 3


# --- open scopes ---


@pytest.mark.long
@story
async def test_scan_cursor_and_snapshot_continue(lab: Lab, db: Client) -> None:
    await lab.fill()
    scan, page = db.scan(page_size=3), await db.list(limit=3)
    first = await anext(scan)
    async with db.snapshot() as view:
        await db.put(KEYS[-1], "before")

        await lab.enable()
        await lab.admin.put(KEYS[-2], "after")

        assert [first.key, *[each.key async for each in scan]] == KEYS
        assert [each.key for each in await db.list(cursor=page.cursor)] == KEYS[3:]
        assert [(each.key, each.value) async for each in view.scan()] == [(key, b"0") for key in KEYS]


@pytest.mark.long
@story
async def test_open_transaction_commits_unless_it_has_read_a_range(lab: Lab, db: Client) -> None:
    await lab.fill()
    by_keys, by_range, resource = db.transaction(), db.transaction(), FakeResource("sql")
    (await by_keys.enlist(resource)).append("row")
    for key in KEYS:
        await by_keys.increment(key)
    await by_range.put("total", str(await by_range.count(prefix="other/")))
    coordinator, shard = TransactionCoordinator(db), await db.shard_of(KEYS[0])

    await lab.enable()

    await by_keys.commit()
    assert ({each.value for each in await db.get_many(KEYS)}, resource.rows) == ({b"1"}, ["row"])
    with pytest.raises(Conflict):
        await by_range.commit()
    tx = await coordinator.begin()
    await tx.execute_on_shard(shard, Write(KEYS[0], "2"))
    await tx.commit()
    assert (await db.get(KEYS[0])).value == b"2"


# --- coordination ---


@pytest.mark.long
@story
async def test_watch_cursor_and_mirror_miss_and_repeat_nothing(lab: Lab, db: Client) -> None:
    async def take(watch: aegis.Watch) -> dict[bytes, list[int]]:
        values: dict[bytes, list[int]] = {}
        while change := await watch.get(timeout=1):
            values.setdefault(change.key, []).append(int(change.value))
        return values

    keys = KEYS[::4]
    async with db.watch(prefix="key/") as live, db.mirror("key/") as mirror:
        cursor, taking = live.cursor, asyncio.create_task(take(live))

        sums = await lab.repeat_during_change(*(lambda key=key: db.increment(key) for key in keys))

        written = dict(zip(keys, sums, strict=True))
        assert await taking == written
        assert await take(db.watch(since=cursor)) == written
        assert dict(mirror) == {key: b"%d" % written[key][-1] for key in keys}


@pytest.mark.long
@story
async def test_leases_and_locks_stay_held_and_tokens_rise(lab: Lab, db: Client) -> None:
    locks = db.lock("lock", ttl=3), db.semaphore("slots", 1, ttl=3), db.election("leader", ttl=3).campaign("a")
    async with db.lease(ttl=3) as lease, locks[0] as one, locks[1] as two, locks[2] as three:
        await db.put(KEYS[0], "v", lease=lease)
        waiting = asyncio.gather(*map(token_of, locks))
        await asyncio.sleep(0.1)

        await lab.enable()
        await asyncio.gather(*(db.put(key, "v", lease=lease) for key in KEYS[1:]))
        await asyncio.sleep(4)

        assert await db.batch().fence(one).fence(two).fence(three).put("report", "done").commit()
        assert (await db.count(prefix="key/"), waiting.done()) == (len(KEYS), False)
    assert all(later > held.token for later, held in zip(await waiting, (one, two, three), strict=True))
    assert await db.count(prefix="key/") == 0


@pytest.mark.long
@story
async def test_claimed_job_stays_claimed_and_waiting_claim_gets_the_next(lab: Lab, db: Client) -> None:
    mail = db.queue("mail", str, visibility=60)
    await mail.put("first")
    claimed, waiting = await mail.get(), asyncio.create_task(mail.get())
    await asyncio.sleep(0.1)

    await lab.enable()
    await lab.admin.queue("mail", str).put("second")

    job = await waiting
    assert (job.value, job.attempt) == ("second", 1)
    await claimed.ack()
    await job.ack()
    assert await mail.get(timeout=0) is None


# --- indexes and users ---


@pytest.mark.long
@story
async def test_index_entries_outlive_their_ttl_if_the_record_is_extended(lab: Lab, db: Client) -> None:
    users = db.collection("users/", User, indexes=[Index("email", unique=True)])
    await users.build_indexes()
    async with db.lease() as lease:
        await users.put("leased", User("leased@x"), lease=lease)
        await users.put("touched", User("touched@x"), ttl=1000)
        await users.put("rewritten", User("rewritten@x"), ttl=1000)

        await lab.enable()
        await users.put("new", User("new@x"), ttl=1000)  # the client doesn't know of the shards yet
        await users.touch("touched", 5000)
        await users.put("rewritten", User("rewritten@x"), ttl=5000)
        await users.touch("leased", None)

    assert {await db.ttl(each.key) async for each in db.scan(prefix="__aegis__/index/")} == {float("inf")}
    assert await users.count(email=aegis.Interval()) == 4
    assert await users.check_indexes()


@pytest.mark.long
@story
async def test_transaction_with_expiring_index_entries_is_repeated_with_permanent_ones(lab: Lab, db: Client) -> None:
    users, changes = db.collection("users/", User, indexes=[Index("email")]), [lab.enable]
    await users.build_indexes()

    async def add(tx: aegis.Transaction) -> None:
        await users.within(tx).put("ada", User("ada@x"), ttl=1000)
        if changes:
            await changes.pop()()

    await db.transact(add)

    assert {await db.ttl(each.key) async for each in db.scan(prefix="__aegis__/index/")} == {float("inf")}
    assert (await users.find_one(email="ada@x")).key == "ada"


@pytest.mark.long
@story
async def test_user_keeps_its_login_lease_and_limits(lab: Lab, db: Client) -> None:
    await lab.admin.add_user("root", "admin")
    shop = lab.cluster.client(token=await lab.admin.add_user("shop", "write", prefix="key/"))
    async with shop.lease(ttl=3) as lease:
        await shop.put(KEYS[0], "v", lease=lease)

        await lab.enable()
        await asyncio.sleep(4)

        assert await shop.increment(KEYS[-1]) == 1
        assert await shop.count(prefix="key/") == 2
        with pytest.raises(aegis.PermissionDenied):
            await shop.put("other", "v")
