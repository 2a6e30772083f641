"""Transactions with external resources, and their recovery, on seeded clusters in virtual time."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial, wraps
from random import Random
from typing import Any

import pytest

from aegis_replication import LocalCluster, Sharding
from aegis_replication._client.transactions import decisions
from aegis_replication._client.transactions.attempt import COMMIT
from aegis_replication._client.transactions.resources import Receipt
from aegis_replication._client.transactions.tickets import Ticket
from aegis_replication._core.transactions.commands import Prepare
from aegis_replication.cluster import Cluster
from aegis_replication.errors import (
    AegisError,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    NotEverywhere,
    OutcomeUnknown,
    PermissionDenied,
    TransactionEnded,
    Unauthenticated,
    Unavailable,
)
from aegis_replication.state_machine.message import Footprint
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.transaction import DECISIONS_PREFIX, CommitIncomplete, PrepareRefused, RecoveryReport
from tests.support.fake_resources import FakeResource, fail
from tests.support.resource_mutants import MUTANTS
from tests.support.variants import long, quick
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

LAYOUTS = (None, *long(3))
RANGES = Sharding(strategy="range", replication_factor=1)


class Shop:
    """An application with a cluster and two resources. Recovery uses a client of its own."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster, self.db, self.other = cluster, cluster.client(), cluster.client()
        self.a, self.b = FakeResource("a"), FakeResource("b")

    async def fill(self, tx: Any, order: str = "order") -> None:
        for resource in (self.a, self.b):
            (await tx.enlist(resource)).append(order)
        await tx.put(order, "")

    async def order(self, order: str = "order") -> None:
        async with self.db.transaction() as tx:
            await self.fill(tx, order)

    async def order_without_b(self, order: str = "order") -> None:
        """Commit an order, and leave it prepared in `b`."""
        self.b.once["before commit"] = fail
        with pytest.raises(CommitIncomplete, match="committed, but not confirmed by b"):
            await self.order(order)

    async def recover(self, grace: float = 0) -> RecoveryReport:
        return await self.other.recover_resources([self.a, self.b], grace=grace)

    async def orders(self) -> list[str]:
        """Return the committed orders, after checking that all three stores agree and nothing is unfinished."""
        keys = [item.key.decode() async for item in self.other.scan(prefix="order")]
        assert sorted(self.a.rows) == sorted(self.b.rows) == keys
        assert self.a.prepared == self.b.prepared == self.a.active == self.b.active == {}
        return keys

    async def records(self) -> list[bytes]:
        return [item.value async for item in self.other.scan(prefix=DECISIONS_PREFIX) if b"/tx/" in item.key]

    async def reserve(self, keys: Footprint) -> None:
        """Reserve `keys` for half a second, as the retry of another transaction does."""
        assert await self.other.transaction()._attempt.requests.keyspace.reserve(Ticket(), keys, 0, None)

    async def order_with_resend(self, meanwhile: Callable[[], Awaitable[object]]) -> None:
        """Commit an order, lose the reply, and run `meanwhile` before the client resends the commit."""
        exchange, send, sent = self.db._exchange, self.db._exchange.send, asyncio.Future[Any]()

        def send_and_ignore_reply(call: Any, link: Any, *route: Any) -> None:
            send(call, link, *route)
            if call.name == COMMIT and not isinstance(call.request, Prepare):
                exchange.send, call.link = send, None
                sent.set_result((call, link))

        exchange.send = send_and_ignore_reply
        await self.fill(tx := self.db.transaction())
        await tx.get("other")
        ordering = asyncio.create_task(tx.commit())
        call, link = await sent
        await asyncio.sleep(0.1)
        await meanwhile()
        call.link = link
        exchange.links.drop(link, "cut")
        await ordering

    def after_commit(self, action: Callable[[], Awaitable[object]], *, is_sent: bool = True) -> None:
        """Run `action` before the client learns the result of its commit."""
        write = self.db._write

        async def intercepted(*arguments: Any, name: str = "") -> Any:
            result = await write(*arguments, name=name) if is_sent or name != COMMIT else None
            if name == COMMIT:
                await action()
            return result

        self.db._write = intercepted


def in_shop(test: Any, layouts: Any = LAYOUTS, size: int = 1) -> Any:
    """Run an async test in virtual time with a Shop as its first argument, once for each layout of shards."""

    @wraps(test)
    def running(shards: Any, **arguments: Any) -> None:
        async def main() -> None:
            async with LocalCluster(size, shards=shards, seed=arguments.get("seed", 1)) as cluster:
                await test(Shop(cluster), **arguments)

        run(main())

    shop, *others = inspect.signature(test).parameters.values()
    running.__signature__ = inspect.Signature([shop.replace(name="shards"), *others])
    return pytest.mark.parametrize("shards", layouts)(running)


@in_shop
async def test_commit_reaches_all_resources_and_leaves_no_record(shop: Shop) -> None:
    await shop.order()

    assert await shop.orders() == ["order"]
    assert await shop.records() == []


@in_shop
async def test_transaction_without_keys_commits_a_resource_that_it_enlisted_twice(shop: Shop) -> None:
    async with shop.db.transaction() as tx:
        for rows in await asyncio.gather(tx.enlist(shop.a), tx.enlist(shop.a)):
            rows.append("row")

    assert shop.a.rows == ["row", "row"]


@quick("None-fail-OSError-after prepare", "None-fault1-DeadlineExceeded-before prepare")
@pytest.mark.parametrize("step", ["after begin", "before prepare", "after prepare"])
@pytest.mark.parametrize(("fault", "error"), [(fail, OSError), (partial(asyncio.sleep, 60), DeadlineExceeded)])
@in_shop
async def test_fault_before_the_decision_rolls_back_everything(shop: Shop, step: str, fault: Any, error: Any) -> None:
    shop.b.once[step] = fault

    with pytest.raises(error):
        await shop.order()

    assert await shop.orders() == []


@in_shop
async def test_timeout_error_of_a_resource_reaches_the_caller_unchanged(shop: Shop) -> None:
    shop.b.once["before prepare"] = partial(fail, TimeoutError("lock wait"))

    with pytest.raises(TimeoutError, match="lock wait"):
        await shop.order()

    assert await shop.orders() == []


@in_shop
async def test_transaction_commits_its_keys_after_its_only_enlist_was_denied(shop: Shop) -> None:
    await shop.db.add_user("root", "admin")
    clerk = shop.cluster.client(token=await shop.db.add_user("clerk", "write", prefix="order"))

    async with clerk.transaction() as tx:
        with pytest.raises(PermissionDenied):
            await tx.enlist(shop.a)
        await tx.put("order", "")

    assert await clerk.get("order")


@in_shop
async def test_prepare_returning_false_rolls_back_everything(shop: Shop) -> None:
    shop.b.prepare = lambda xid: False

    with pytest.raises(PrepareRefused, match="resource b"):
        await shop.order()

    assert await shop.orders() == []


@in_shop
async def test_retry_after_a_conflict_commits_the_resources_once(shop: Shop) -> None:
    shop.b.once["after prepare"] = partial(shop.other.put, "count", "10")

    async def work(tx: Any) -> int:
        await shop.fill(tx)
        return await tx.increment("count")

    assert await shop.db.transact(work) == 11
    assert await shop.orders() == ["order"]


@in_shop
async def test_recovery_completes_a_decided_commit(shop: Shop) -> None:
    await shop.order_without_b()
    (xid,) = shop.b.prepared

    assert await shop.recover() == RecoveryReport(committed=[xid])
    assert await shop.orders() == ["order"]
    assert await shop.records() == []


@in_shop
async def test_resources_on_one_server_recover_only_their_own_xids(shop: Shop) -> None:
    shop.a.prepared = shop.b.prepared
    await shop.order_without_b()
    shop.a.prepared["of another manager"] = []

    await shop.recover()

    assert shop.a.prepared.pop("of another manager") == []
    assert await shop.orders() == ["order"]


@in_shop
async def test_commit_raises_conflict_if_recovery_aborts_it_first(shop: Shop) -> None:
    shop.b.once["after prepare"] = shop.recover

    with pytest.raises(Conflict):
        await shop.order()

    assert await shop.orders() == []


@in_shop
async def test_recovery_spares_a_commit_that_ends_within_the_grace_period(shop: Shop) -> None:
    shop.b.once["after prepare"] = partial(asyncio.sleep, 0.5)
    ordering = asyncio.create_task(shop.order())
    await shop.b.reaches("before prepare")

    assert await shop.recover(grace=1) == RecoveryReport()
    await ordering
    assert await shop.orders() == ["order"]


@in_shop
async def test_next_recovery_rolls_back_a_late_prepare(shop: Shop) -> None:
    shop.b.once = {"before prepare": shop.recover, "before rollback": fail}
    with pytest.raises(Conflict):
        await shop.order()
    (xid,) = shop.b.prepared

    assert await shop.recover() == RecoveryReport(rolled_back=[xid])
    assert await shop.orders() == []


@in_shop
async def test_paused_client_cannot_commit_after_its_abort_record_is_removed(shop: Shop, monkeypatch: Any) -> None:
    monkeypatch.setattr(decisions, "ABORT_RECORDS_MAX", 1)
    shop.b.once["after prepare"] = shop.recover

    with pytest.raises(Conflict):
        await shop.order()
    await shop.order("order 2")

    assert await shop.records() == []
    assert await shop.orders() == ["order 2"]


@pytest.fixture
def _few_sessions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit each group to two sessions, so that a new client expires the oldest."""
    init = SessionMachine.__init__
    monkeypatch.setattr(SessionMachine, "__init__", lambda *given, **named: init(*given, **named | {"sessions_max": 2}))


@pytest.mark.long
@pytest.mark.usefixtures("_few_sessions")
@partial(in_shop, layouts=[RANGES])
async def test_commit_record_is_kept_until_every_resource_confirms_it(shop: Shop) -> None:
    await shop.order_without_b()
    reports = [await shop.db.recover_resources([shop.a])]
    for step in ("before recover", "before commit"):
        shop.b.once[step] = fail
        reports.append(await shop.db.recover_resources([shop.a, shop.b]))
    for _ in range(3):
        await shop.cluster.client().put("session", "")
    await Cluster(shop.db).split(2, at="A")

    assert [each.unconfirmed for each in reports] == 3 * [[*shop.b.prepared]]
    assert [[*each.errors] for each in reports] == [[], ["b"], ["b"]]
    assert (await shop.recover()).is_complete
    assert await shop.orders() == ["order"]
    assert await shop.records() == []


@in_shop
async def test_recovery_reports_a_commit_that_leaves_work_prepared_as_unconfirmed(shop: Shop) -> None:
    await shop.order_without_b()
    shop.b.commit = lambda xid: None

    report = await shop.recover()
    del shop.b.commit

    assert (report.committed, report.unconfirmed, [*report.errors]) == ([], [*shop.b.prepared], ["b"])
    assert (await shop.recover()).is_complete
    assert await shop.orders() == ["order"]


@in_shop
async def test_commit_record_is_kept_until_the_resource_confirms_its_receipt(shop: Shop) -> None:
    async def prepare(xid: str) -> Receipt:
        await FakeResource.prepare(shop.b, xid)
        return Receipt("7/42")

    confirmed = []
    shop.b.prepare, shop.b.confirm_commit = prepare, lambda xid, receipt: confirmed.append(receipt)
    await shop.order_without_b()
    assert await shop.records() == [b"commit,,7/42 a b"]  # released clients read all words but the first as names
    elsewhere = FakeResource("b")
    elsewhere.confirm_commit = lambda xid, receipt: fail()

    report = await shop.db.recover_resources([shop.a, elsewhere])

    assert (report.unconfirmed, await shop.records()) == ([*shop.b.prepared], [b"commit,7/42 b"])
    assert (await shop.recover()).is_complete
    assert (await shop.orders(), await shop.records(), confirmed) == (["order"], [], ["7/42"])


@in_shop
async def test_commit_record_without_receipts_has_the_released_format(shop: Shop) -> None:
    await shop.order_without_b()

    assert await shop.records() == [b"commit a b"]


@in_shop
async def test_recovery_does_not_confirm_commits_newer_than_its_xid_listing(shop: Shop) -> None:
    orders = ["order 0"]

    async def commit_after_each_listing() -> None:
        orders.append(f"order {len(orders)}")
        await shop.order_without_b(orders[-1])
        shop.b.once["after recover"] = commit_after_each_listing

    await shop.order_without_b(*orders)
    shop.b.once["after recover"] = commit_after_each_listing

    await shop.recover()
    shop.b.once.clear()
    await shop.recover()

    assert await shop.orders() == orders


@in_shop
async def test_xid_of_another_cluster_is_reported_and_kept(shop: Shop) -> None:
    await shop.order_without_b()
    (xid,) = shop.b.prepared

    async with LocalCluster(1, seed=2) as other:
        report = await other.client().recover_resources([shop.a, shop.b])

    assert (report, report.is_complete) == (RecoveryReport(foreign=[xid]), False)
    assert xid in shop.b.prepared


@quick("None-True")
@pytest.mark.parametrize("is_imported", [False, True])
@in_shop
async def test_deleted_decision_is_not_presumed_aborted(shop: Shop, is_imported: bool) -> None:
    await shop.recover()
    export = await shop.db.list()
    await shop.order_without_b()
    (xid,) = shop.b.prepared

    await shop.db.delete_range(start="")
    for item in export.items if is_imported else ():
        await shop.db.put(item.key, item.value)

    assert await shop.recover() == RecoveryReport(foreign=[xid])


@pytest.mark.long
@in_shop
async def test_recovery_stops_if_the_decision_log_is_deleted_meanwhile(shop: Shop) -> None:
    await shop.order_without_b()
    shop.b.once["after recover"] = partial(shop.db.delete_range, start="")

    with pytest.raises(Unavailable, match="deleted or replaced"):
        await shop.recover()

    assert shop.b.prepared


@quick("None-error3-False", "None-error4-True")
@pytest.mark.parametrize(
    ("error", "is_sent"),
    [
        (OutcomeUnknown("commit", "no reply"), True),
        (OutcomeUnknown("commit", "no reply"), False),
        (asyncio.CancelledError(), True),
        (asyncio.CancelledError(), False),
        (NotEverywhere("commit", ("n2",), "no reply"), True),
    ],
)
@in_shop
async def test_resources_follow_the_logged_decision_after_a_lost_reply(
    shop: Shop, error: BaseException, is_sent: bool
) -> None:
    shop.after_commit(partial(fail, error), is_sent=is_sent)

    with pytest.raises(type(error)):
        await shop.order()

    assert await shop.orders() == (["order"] if is_sent else [])


@in_shop
async def test_resources_stay_prepared_while_the_decision_is_unknown(shop: Shop) -> None:
    async def disconnect() -> None:
        await shop.db.close()
        raise OutcomeUnknown("commit", "no reply")

    shop.after_commit(disconnect)
    with pytest.raises(OutcomeUnknown):
        await shop.order()

    assert len((await shop.recover()).committed) == 2
    assert await shop.orders() == ["order"]


@quick("None-begin-orders0", "None-commit-orders2")
@pytest.mark.parametrize(("step", "orders"), [("begin", []), ("prepare", []), ("commit", ["order"])])
@in_shop
async def test_cancelled_transaction_leaves_no_resource_prepared(shop: Shop, step: str, orders: list[str]) -> None:
    async def cancel() -> None:
        ordering.cancel()
        await asyncio.sleep(0.1)

    shop.b.once[f"before {step}"] = cancel
    ordering = asyncio.create_task(shop.order())

    with pytest.raises(asyncio.CancelledError):
        await ordering
    await asyncio.sleep(0.2)

    assert await shop.orders() == orders


@in_shop
async def test_user_removed_before_the_commit_leaves_no_resource_prepared(shop: Shop) -> None:
    root = shop.other
    await root.add_user("root", "admin")
    shop.db = shop.cluster.client(token=await root.add_user("shop", "write"))
    shop.b.once["before prepare"] = partial(root.remove_user, "shop")

    with pytest.raises(Unauthenticated):
        await shop.order()

    shop.db = root
    assert await shop.orders() == []


@in_shop
async def test_user_removed_before_a_resend_does_not_roll_back_the_commit(shop: Shop) -> None:
    await shop.other.add_user("root", "admin")
    shop.db = shop.cluster.client(token=await shop.other.add_user("shop", "write"))

    with pytest.raises(OutcomeUnknown, match="not authenticated"):
        await shop.order_with_resend(partial(shop.other.remove_user, "shop"))
    await shop.recover()

    assert await shop.orders() == ["order"]


@in_shop
async def test_resent_commit_keeps_its_outcome_although_its_key_is_reserved(shop: Shop) -> None:
    await shop.order_with_resend(partial(shop.reserve, Footprint(written=(b"order",))))

    assert await shop.orders() == ["order"]


@in_shop
async def test_commit_without_reads_waits_for_a_reservation(shop: Shop) -> None:
    await shop.reserve(Footprint(written=(b"order",)))

    await shop.order()

    assert await shop.orders() == ["order"]


@in_shop
async def test_reservation_does_not_make_a_held_lock_seem_lost(shop: Shop) -> None:
    async with shop.db.lock("stock") as held:
        await shop.fill(tx := shop.db.transaction().fence(held))
        await shop.reserve(Footprint(written=(held.key, b"order")))

        with pytest.raises(Conflict):
            await tx.commit()

    assert await shop.orders() == []


@in_shop
async def test_retry_queues_behind_a_reserved_range_that_covers_the_decision_log(shop: Shop) -> None:
    attempts = []

    async def work(tx: Any) -> None:
        attempts.append(tx)
        await shop.fill(tx)
        await tx.get("other")
        await asyncio.sleep(0.1)

    shop.b.once["after prepare"] = partial(shop.reserve, Footprint(scanned=((b"", b"m"),)))

    await shop.db.transact(work)

    assert (len(attempts), await shop.orders()) == (2, ["order"])


@in_shop
async def test_user_needs_the_write_role_on_the_decision_log(shop: Shop) -> None:
    root = shop.other
    await root.add_user("root", "admin")
    shop.db = shop.other = shop.cluster.client(token=await root.add_user("shop", "write", prefix="order"))
    with pytest.raises(PermissionDenied, match="__aegis__"):
        await shop.order()

    await root.grant_role("shop", "write", prefix=DECISIONS_PREFIX)
    with pytest.raises(PermissionDenied, match="salary"):
        await shop.order("salary")
    await shop.order_without_b()

    assert (await shop.recover()).rolled_back == []
    assert await shop.orders() == ["order"]


@in_shop
async def test_invalid_enlist_calls_are_rejected(shop: Shop) -> None:
    tx = shop.db.transaction()
    await tx.enlist(shop.a)
    shop.b.once["after begin"] = tx.rollback

    for call, message in [
        (partial(tx.enlist, object()), "has no prepare"),
        (partial(tx.enlist, FakeResource("a b")), "resource name 'a b'"),
        (partial(tx.enlist, FakeResource("a")), "already enlisted"),
        (partial(shop.db.recover_resources, shop.a), "give a list"),
        (partial(shop.db.recover_resources, [shop.a, FakeResource("a")]), "two resources are named a"),
        (partial(shop.recover, grace=-1), "grace = -1"),
    ]:
        with pytest.raises(InvalidArgument, match=message):
            await call()
    with pytest.raises(TransactionEnded):
        await tx.enlist(shop.b)

    assert await shop.orders() == []


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, *long(*range(1, 5))])
@partial(in_shop, size=3)
async def test_transactions_stay_atomic_under_faults_and_concurrent_recoveries(
    shop: Shop, seed: int, monkeypatch: Any
) -> None:
    monkeypatch.setattr(decisions, "ABORT_RECORDS_MAX", 5)
    random = Random(seed)
    await shop.order()
    states = {"order": "committed"}
    shop.db.timeout = 0.5

    async def fault() -> None:
        await asyncio.sleep(random.choice([0, 0, 0, 0.01, 0.1]))
        if random.random() < 0.05:
            await fail()

    async def order(name: str) -> None:
        await asyncio.sleep(random.uniform(0, 5))
        with suppress(OSError, AegisError):
            async with shop.db.transaction() as tx:
                await shop.fill(tx, name)
        states[name] = tx.state

    async def recover() -> None:
        for _ in range(12):
            await asyncio.sleep(random.uniform(0, 0.5))
            await shop.recover()

    async def partition() -> None:
        await asyncio.sleep(random.uniform(1, 3))
        shop.cluster.partition(["n1"], ["n2"], ["n3"])
        await asyncio.sleep(1)
        shop.cluster.heal()

    shop.a.always = shop.b.always = fault
    await asyncio.gather(recover(), recover(), partition(), *(order(f"order {each}") for each in range(40)))
    for resource in (shop.a, shop.b):
        resource.always = None
        resource.active.clear()  # as a database does when a connection ends

    assert (await shop.recover()).is_complete
    orders = await shop.orders()
    assert 1 < len(orders) < len(states)
    assert all((name in orders) == (state == "committed") for name, state in states.items() if state != "unknown")
    assert await shop.records() in [count * [b"abort"] for count in range(5)]


FOUND_BY = {
    "resource_commit_not_logged": test_recovery_completes_a_decided_commit,
    "xid_without_resource": test_resources_on_one_server_recover_only_their_own_xids,
    "resource_abort_not_logged": test_commit_raises_conflict_if_recovery_aborts_it_first,
    "decision_removed_unconfirmed": test_commit_record_is_kept_until_every_resource_confirms_it,
    "confirmed_by_stale_listing": test_recovery_does_not_confirm_commits_newer_than_its_xid_listing,
    "receipt_ignored": test_commit_record_is_kept_until_the_resource_confirms_its_receipt,
    "late_prepare_kept": test_next_recovery_rolls_back_a_late_prepare,
    "foreign_xid_aborted": test_xid_of_another_cluster_is_reported_and_kept,
    "lost_decision_aborted": test_deleted_decision_is_not_presumed_aborted,
    "abort_removed_unfenced": test_paused_client_cannot_commit_after_its_abort_record_is_removed,
    "unknown_outcome_rolled_back": test_resources_follow_the_logged_decision_after_a_lost_reply,
}


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_each_enlistment_mutant_fails_its_test(mutant: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    test = FOUND_BY[mutant.name]
    lost = OutcomeUnknown("commit", "no reply")
    known = {"shards": RANGES, "monkeypatch": monkeypatch, "is_imported": False, "error": lost, "is_sent": True}
    arguments = {name: known[name] for name in inspect.signature(test).parameters}
    test(**arguments)

    with mutant.applied(), pytest.raises((AssertionError, pytest.fail.Exception)):
        test(**arguments)


@quick("None-True")
@pytest.mark.parametrize("reads", [True, False])
@in_shop
async def test_commit_that_holds_a_row_lock_does_not_wait_for_a_reservation(shop: Shop, reads: bool) -> None:
    async def work(tx: Any) -> None:
        if await tx.increment("stock") == 1:
            await shop.other.put("stock", "1")
        else:  # the retry waits for the holder, as if it needed the same row
            await (holder.increment("stock") if reads else holder.count(prefix="other"))
            await holder.put("stock", "7")
            with pytest.raises(Conflict, match="stock" if reads else "reserved"):
                await holder.commit()

    await shop.fill(holder := shop.other.transaction())

    await shop.db.transact(work)

    assert ((await shop.db.get("stock")).value, await shop.orders()) == (b"2", [])
