"""A client of a sharded cluster finds each shard's leader, follows moves, and joins the answers of several shards."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.timeouts import PAUSE_MAX_SECONDS
from aegis_replication._client.transactions.tickets import Ticket
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import Describe, Rebalance
from aegis_replication._core.transactions.commands import UnsettledPart, Vote, format_id, transaction_id
from aegis_replication._core.transactions.coordinator import Coordinator
from aegis_replication.errors import (
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    InvalidCommand,
    NotEverywhere,
    OutcomeUnknown,
    Refused,
    Unavailable,
)
from aegis_replication.shard.map import ShardMap
from aegis_replication.state_machine.commands import SESSION_BYTES, Batch, CheckRange, DeleteRange, Get
from aegis_replication.transaction import Read, TransactionCoordinator, Write
from tests.support.fake_nodes import FakeCluster
from tests.support.fake_shards import FakeShards, ShardNode
from tests.support.virtual_time import run

KEYS = [b"key/%03d" % n for n in range(100)]


def story(test: Callable[[FakeShards, Client], Awaitable[None]]) -> Callable[[], None]:
    """Run a test in virtual time, with 16 shards whose catalog has no leader, and a client that knows one node."""

    async def main() -> None:
        cluster = FakeShards(16)
        async with cluster.client("a") as db:
            await test(cluster, db)

    def run_story() -> None:  # pytest can't mark a lambda
        run(main())

    return run_story


async def fill(db: Client, keys: list[bytes] = KEYS, value: bytes = b"") -> None:
    await asyncio.gather(*(db.put(key, value or key) for key in keys))


# --- routing ---


@story
async def test_all_shards_share_one_map_and_one_connection_to_each_node(cluster: FakeShards, db: Client) -> None:
    await fill(db)

    assert [(await db.get(key)).value for key in KEYS] == KEYS
    assert (cluster.kinds[wire.STATUS], cluster.kinds[wire.ROUTES]) == (1, 1)
    assert [len(node.connections) for node in cluster.nodes.values()] == [1, 1, 1]
    for shard, group in cluster.groups.items():
        assert all(cluster.map.shard_for_key(write[3][1]).id == shard for write in group.writes())


@story
async def test_call_waits_until_the_nodes_know_their_shards(cluster: FakeShards, db: Client) -> None:
    cluster.revision = 0
    with pytest.raises(Unavailable, match=r"put b'k': timed out; .*has no shards yet, and knows no leader"):
        await db.put("k", "1", timeout=1.0)

    cluster.later(1.0, setattr, cluster, "revision", 1)

    assert await db.put("k", "1") == 1


@pytest.mark.promise("If a shard loses its majority")
@story
async def test_leaderless_shard_does_not_block_other_shards(cluster: FakeShards, db: Client) -> None:
    stuck, other = cluster.key_in(2), cluster.key_in(5)
    await db.increment(stuck)
    cluster.groups[2].lead(None)
    waiting = asyncio.gather(*(db.increment(stuck) for _ in range(1100)))  # more than a session's window

    sums = await asyncio.gather(*(db.increment(other) for _ in range(1100)))

    assert (max(sums), waiting.done()) == (1100, False)
    with pytest.raises(Unavailable, match=r"shard 2: . knows no leader"):
        await db.get(stuck, timeout=1.0)
    cluster.groups[2].lead("b")
    assert sorted(await waiting) == [*range(2, 1102)]


@pytest.mark.long
@story
async def test_leaderless_shards_cause_no_flood_of_routing_requests(cluster: FakeShards, db: Client) -> None:
    for group in cluster.groups.values():
        group.lead(None)

    with pytest.raises(Unavailable):
        await db.count(timeout=2.0)

    assert cluster.kinds[wire.STATUS] == 1
    assert cluster.kinds[wire.ROUTES] <= 5


@story
async def test_write_retried_across_a_shard_move_is_applied_once(cluster: FakeShards, db: Client) -> None:
    key, group = cluster.key_in(2), cluster.groups[2]
    await db.increment(key)

    def move_before_the_answer(connection: Any, request: Any, answer: Any) -> Any:
        if connection.node.name == "a":
            cluster.move(2, "def")
            connection.lose("connection reset")
        return answer

    group.after = move_before_the_answer

    assert await db.increment(key) == 2
    assert [node for node, _ in group.requests[-2:]] == ["a", "d"]


@story
async def test_calls_follow_a_moved_shard(cluster: FakeShards, db: Client) -> None:
    key = cluster.key_in(2)
    await db.increment(key)
    await db.get(key, replica="any")

    cluster.move(2, "def")
    assert (await db.get(key, replica="any")).value == b"1"
    cluster.move(2, "ghi")
    assert await db.increment(key) == 2

    assert (await db.shard_map())[2].voters == ("g", "h", "i")


@story
async def test_client_falls_back_to_a_node_learned_from_a_hint(cluster: FakeShards, db: Client) -> None:
    await db.put(cluster.key_in(2), "1")
    cluster.move(2, "dab")
    await db.put(cluster.key_in(2), "2")
    await db.shard_map()

    cluster.move(3, "efg")
    for name in "abc":
        cluster.nodes[name].crash()

    assert await db.put(cluster.key_in(3), "1") == 1


@story
async def test_search_follows_a_hint_to_a_leader_that_the_routes_omit(cluster: FakeShards, db: Client) -> None:
    await db.get(cluster.key_in(3))
    cluster.nodes["d"] = ShardNode(cluster, "d")
    cluster.holders[2] += ("d",)
    cluster.groups[2].lead("d")

    with patch.object(db._dispatcher.routes, "refresh"):
        assert await db.put(cluster.key_in(2), "v") == 1


@story
async def test_timeout_says_why_the_nodes_declined_to_name_a_leader(cluster: FakeShards, db: Client) -> None:
    await db.get(cluster.key_in(3))

    with (
        patch.object(ShardNode, "_answer", return_value=(wire.OVERLOADED, "too busy")),
        pytest.raises(Unavailable, match="too busy"),
    ):
        await db.get(cluster.key_in(2), timeout=1)


@story
async def test_client_remembers_the_replicas_of_a_limited_number_of_shards(cluster: FakeShards, db: Client) -> None:
    with patch("aegis_replication._client.rpc.replicas.SHARDS_MAX", 2):
        assert await db.count(replica="any") == 0

    assert len(db._dispatcher.replicas._chosen) <= 5


@story
async def test_direct_call_needs_a_single_key_and_a_current_layout(cluster: FakeShards, db: Client) -> None:
    await db.get(key := cluster.key_in(2))
    router = db._dispatcher.key_router
    assert router.known_group(Get(key)) is router.groups[2]
    assert router.known_group(DeleteRange(b"a", b"z")) is None

    cluster.move(2, "bcd")
    await db._dispatcher.routes.fetch("routes", 1)

    assert router.known_group(Get(key)) is None


@pytest.mark.long
@story
async def test_moving_shard_stays_reachable_while_its_target_node_is_down(cluster: FakeShards, db: Client) -> None:
    cluster.want(2, "d")
    cluster.nodes["d"].crash()

    await db.put(cluster.key_in(2), "1")

    assert (await db.get(cluster.key_in(2), consistency="one")).value == b"1"


@story
async def test_successor_of_a_silent_leader_is_found(cluster: FakeShards, db: Client) -> None:
    await db.increment(cluster.key_in(2))

    cluster.nodes["a"].is_deaf = True
    cluster.later(0.3, cluster.groups[2].lead, "c")

    assert await db.increment(cluster.key_in(2), timeout=0.8) == 2


@story
async def test_inconsistent_shard_ranges_require_a_new_client(cluster: FakeShards, db: Client) -> None:
    await db.put(cluster.key_in(2), "1")

    first, second, *others = cluster.map
    moved = second.start + b"1"  # without a new generation for the second shard
    cluster.map = ShardMap("hash", [replace(first, end=moved, generation=8), replace(second, start=moved), *others])

    with pytest.raises(Refused, match=r"different shards .* create a new client"):
        await db.get(cluster.key_in(2))


def test_cluster_without_shards_is_never_asked_for_routes() -> None:
    async def main() -> None:
        cluster = FakeCluster()
        async with cluster.client() as db:
            assert (await db.shard_map(), await db.shard_of("k"), cluster.requests) == (None, 1, [])

    run(main())


# --- levels ---


@story
async def test_level_all_waits_only_for_voters_of_the_keys_shard(cluster: FakeShards, db: Client) -> None:
    cluster.consistency_level = "all"
    cluster.move(2, "abd")
    cluster.nodes["d"].crash()

    await db.put(cluster.key_in(3), "1")
    with pytest.raises(NotEverywhere) as raised:
        await db.put(cluster.key_in(2), "1", timeout=1.0)

    assert raised.value.missing == ("d",)


@story
async def test_level_all_does_not_wait_for_a_replica_that_moved_away(cluster: FakeShards, db: Client) -> None:
    cluster.nodes["c"].is_deaf = True

    cluster.later(0.5, cluster.move, 2, "abd")

    assert await db.put(cluster.key_in(2), "1", consistency="all") == 1


# --- several shards ---


@pytest.mark.long
@story
async def test_reads_over_all_shards_keep_their_order(cluster: FakeShards, db: Client) -> None:
    await fill(db)
    asked = [*reversed(KEYS), b"absent", KEYS[0]]

    for options in ({}, {"consistency": "one"}, {"consistency": "all"}):
        assert [item and item.value for item in await db.get_many(asked, **options)] == [*asked[:-2], None, KEYS[0]]
        assert [item.key async for item in db.scan(start=KEYS[5], end=KEYS[90], limit=30, **options)] == KEYS[5:90]
        assert await db.count(prefix="key/01", **options) == 10
    assert (await db.list(start="z", end="a")).items == ()


@pytest.mark.long
@story
async def test_cross_shard_paging_fetches_little_more_than_it_returns(cluster: FakeShards, db: Client) -> None:
    keys = [b"%04d" % n for n in range(2000)]
    await fill(db, keys, b"v" * 500)

    cluster.answered_bytes = 0
    page = await db.list(limit=500)
    page_bytes, cluster.answered_bytes = cluster.answered_bytes, 0
    rest = [item async for item in db.scan(start=page.cursor, limit=100)]

    assert [item.key for item in (*page.items, *rest)] == keys
    assert page_bytes < 1.7 * 500 * 500
    assert cluster.answered_bytes < 1.1 * 1500 * 500


@story
async def test_range_within_one_hash_tag_asks_one_shard(cluster: FakeShards, db: Client) -> None:
    await fill(db, [b"{u1}/a", b"{u1}/b", b"{u10}/a", b"{u2}/a", b"{}/a", b"{}/b"])

    assert (await db.count(prefix="{u1}"), cluster.kinds[wire.QUERY]) == (2, 1)
    assert await db.count(prefix="{u1") == await db.count(start="{u1}", end="{u3}") == 3
    assert await db.count(prefix="{}") == 2


@story
async def test_delete_range_with_a_limit_removes_the_first_keys_of_all_shards(cluster: FakeShards, db: Client) -> None:
    await fill(db)

    assert await db.delete_range(start=KEYS[10], limit=33) == 33

    assert [item.key async for item in db.scan()] == KEYS[:10] + KEYS[43:]
    assert await db.delete_range(start=KEYS[10], limit=10**6) == 57
    assert await db.delete_range(prefix="key/") == 10
    assert await db.delete_range(prefix="key/", limit=1) == 0


@story
async def test_partial_delete_range_raises_outcome_unknown(cluster: FakeShards, db: Client) -> None:
    await fill(db)
    cluster.groups[2].lead(None)

    with pytest.raises(OutcomeUnknown, match=r"keys were removed, and 1 of 16 shards failed: .* shard 2"):
        await db.delete_range(prefix="key/", timeout=1.0)
    with pytest.raises(Unavailable):  # nothing is left in the other shards, so this one has no effect
        await db.delete_range(prefix="key/", timeout=1.0)


@story
async def test_check_of_an_absent_shard_conflicts_only_if_it_may_have_merged(cluster: FakeShards, db: Client) -> None:
    newest = cluster.map[2].generation

    for generation, error in ((newest - 1, Conflict), (newest, InvalidCommand)):
        with pytest.raises(error, match="shard 99"):
            await db._write(Batch((CheckRange(99, generation, b"a", b"b", 0, 0),)), None, None)


def refuse_prepares(group: FakeCluster, vote: Vote) -> None:
    """Answer all commands with `vote`, except those that open a session."""
    apply = group.apply
    group.apply = lambda request: (wire.OK, vote) if group.commands()[-1][1] else apply(request)


@story
async def test_batch_that_cannot_queue_for_a_reserved_key_polls_until_its_timeout(
    cluster: FakeShards, db: Client
) -> None:
    refuse_prepares(cluster.groups[2], Vote("locked", (cluster.key_in(2),)))
    refusals = [False] * round(1 / PAUSE_MAX_SECONDS)

    with (
        patch.object(Ticket, "acquire", side_effect=refusals),
        pytest.raises(Unavailable, match=r"wrote nothing; .* has reserved"),
    ):
        await db.batch().put(cluster.key_in(2), "").put(cluster.key_in(3), "").commit(timeout=1)


@story
async def test_batch_that_meets_a_lock_is_not_repeated_after_its_timeout(cluster: FakeShards, db: Client) -> None:
    def count_late(*arguments: Any, on_vote: Any = Coordinator.on_vote) -> None:
        asyncio.get_running_loop().now += 0.6
        on_vote(*arguments)

    refuse_prepares(cluster.groups[2], Vote("locked"))

    with (
        patch.object(Coordinator, "on_vote", count_late),
        pytest.raises(Unavailable, match="waiting for other transactions"),
    ):
        async with asyncio.timeout(5):
            await db.batch().put(cluster.key_in(2), "").put(cluster.key_in(3), "").commit(timeout=1)

    assert len(cluster.groups[2].writes()) == 2


@story
async def test_transaction_is_not_reported_as_resolved_while_a_shard_is_silent(cluster: FakeShards, db: Client) -> None:
    transaction = format_id(transaction_id(3, bytes(SESSION_BYTES), 1))
    for group in cluster.groups.values():
        group.after = lambda *_: (wire.OK, [])
    assert await db.resolve_transaction(transaction) is None

    cluster.groups[2].lead(None)

    with pytest.raises(Unavailable, match="shard 2"):
        await db.resolve_transaction(transaction, timeout=1)


@story
async def test_transaction_is_not_resolved_while_its_primary_shard_is_unknown(cluster: FakeShards, db: Client) -> None:
    transaction = transaction_id(99, bytes(SESSION_BYTES), 1)
    cluster.groups[2].after = lambda *_: (wire.OK, [UnsettledPart(transaction, 0, locks=1)])

    with pytest.raises(Unavailable, match="shard 99 is new"):
        await db.resolve_transaction(format_id(transaction))


@story
async def test_batches_and_transactions_work_within_one_shard(cluster: FakeShards, db: Client) -> None:
    await fill(db, [b"{u}/old/1", b"{u}/old/2"])
    shard, tx = await db.shard_of("{u}"), await TransactionCoordinator(db).begin()

    done = await db.batch().delete_prefix("{u}/old/").increment("count/{u}").commit()
    found = await tx.execute_on_shard(shard, Read("count/{u}"))
    await tx.execute_on_shard(shard, Write("{u}/copy", found.value))
    with pytest.raises(InvalidArgument, match=f"is in shard {shard}, not 99"):
        await tx.execute_on_shard(99, Write("{u}/copy", "wrong"))
    await tx.commit()

    assert done.results == (2, 1)
    assert (await db.get("{u}/copy")).value == b"1"


# --- the cluster ---


@story
async def test_unanswered_dry_run_has_no_unknown_outcome(cluster: FakeShards, db: Client) -> None:
    cluster.lead("b")
    cluster.before = lambda connection, request: None

    with pytest.raises(DeadlineExceeded):
        await db.manage(Rebalance(is_dry_run=True), timeout=0.5)


@pytest.mark.long
@story
async def test_manage_retries_while_another_change_is_pending(cluster: FakeShards, db: Client) -> None:
    cluster.lead("b")
    answers = [(wire.CHANGE_REFUSED, ("ChangePending", "busy")), None, None]
    cluster.before = lambda connection, request: answers.pop(0)

    with pytest.raises(OutcomeUnknown):
        await db.manage(Rebalance(), timeout=0.5)
    with pytest.raises(DeadlineExceeded):
        await db.manage(Describe(), timeout=0.5)

    assert [(node, request.group) for node, request in cluster.requests] == [("b", 0)] * 3
