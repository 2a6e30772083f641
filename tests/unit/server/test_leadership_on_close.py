"""An embedded node transfers leadership when it closes, and never waits for a transfer that can't happen."""

import asyncio
import contextlib
import itertools
import subprocess
import sys

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.errors import DiskFailed
from aegis_replication.events import Drained
from aegis_replication.state_machine.commands import Put
from tests.support import variants
from tests.support.leaks import cancel_at, nothing_left

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60
NAMES = ["n1", "n2", "n3"]
FOREVER_MS = 3_600_000


async def until(condition):
    async with asyncio.timeout(HUNG_SECONDS):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


def led_groups(node):
    return [group for group, replica in [*node.groups.replicas.items()] if replica.raft.is_leader]


def leader_of(node, group):
    replica = node.groups.replicas.get(group)
    return replica and replica.raft.leader


async def stable_leader(nodes):
    """Return the leader once all groups have one, and disable the timeouts: only a transfer can replace them."""

    def is_settled():
        groups = {group for node in nodes for group in [*node.groups.replicas]}
        views = {tuple(leader_of(node, group) for group in groups) for node in nodes}
        is_connected = all(len(node.peer_transport.connected()) == len(nodes) - 1 for node in nodes)
        return is_connected and len(views) == 1 and None not in views.pop()

    await until(is_settled)
    for node in nodes:
        for name in ("election_timeout_min_ms", "election_timeout_max_ms"):
            object.__setattr__(node.options.config, name, FOREVER_MS)
    return next(node for node in nodes if node.is_leader)


@contextlib.asynccontextmanager
async def databases(cluster, names=NAMES, **options):
    """Yield the open databases of a cluster in this process: the leader, then the followers by name."""
    async with contextlib.AsyncExitStack() as stack:
        opened = [
            await stack.enter_async_context(
                aegis.open(node_id=name, peers=names, cluster=cluster, timeout=HUNG_SECONDS, **options)
            )
            for name in names
        ]
        await opened[0].put("k", "v", consistency="all")
        leader = await stable_leader([db.node for db in opened])
        async with asyncio.timeout(HUNG_SECONDS):
            yield sorted(opened, key=lambda db: db.node is not leader)


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"own_thread": True}, {"shards": 3}], ids=str)
async def test_close_transfers_leadership(options):
    async with databases(f"close-{[*options]}", **options) as (leader, *followers):
        await leader.close()

        assert led_groups(leader.node) == []
        await until(lambda: any(db.node.is_leader for db in followers))
        assert await followers[0].increment("n") == 1


@pytest.mark.long
def test_blocking_close_transfers_leadership():
    with contextlib.ExitStack() as stack:
        opened = [stack.enter_context(sync.open(node_id=name, peers=NAMES, cluster="blocking")) for name in NAMES]
        opened[0].put("k", "v", consistency="all", timeout=HUNG_SECONDS)
        node = asyncio.run(stable_leader([db.node for db in opened]))

        opened[NAMES.index(node.id)].close()

        assert led_groups(node) == []


@pytest.mark.long
async def test_raft_node_stop_transfers_leadership_and_ends_pending_proposals():
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(HUNG_SECONDS):
        nodes = {
            name: await stack.enter_async_context(aegis.RaftNode(aegis.RaftConfig(name, NAMES), cluster="raft"))
            for name in NAMES
        }
        leader = nodes.pop((await stable_leader([each.node for each in nodes.values()])).id)
        proposals = [asyncio.create_task(leader.propose(Put(b"k", b"v"), timeout=3600)) for _ in range(5)]
        await asyncio.sleep(0)

        await leader.stop()

        outcomes = await asyncio.gather(*proposals, return_exceptions=True)
        assert all(isinstance(each, int | aegis.NotLeader | aegis.OutcomeUnknown) for each in outcomes)
        await until(lambda: any(each.is_leader for each in nodes.values()))


@variants.quick("stop-results0")
@pytest.mark.parametrize(("how", "results"), [("stop", [True]), ("kill", []), ("close", [])])
async def test_local_cluster_transfers_leadership_only_in_stop(how, results):
    async with aegis.LocalCluster(3) as cluster:
        leader = await stable_leader([*cluster.nodes.values()])
        events = leader.events()

        await (cluster.close() if how == "close" else getattr(cluster, how)(leader.id))

        assert [event.is_done async for event in events if isinstance(event, Drained)] == results
        assert led_groups(leader) == ([] if how == "stop" else [1])


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_concurrent_writes_are_applied_once(shards):
    async with aegis.LocalCluster(3, shards=shards, timeout=HUNG_SECONDS) as cluster:
        db = cluster.client()
        await db.put("k", "v", consistency="all")
        leader = cluster.nodes[await cluster.wait_leader()]

        async def write(key):
            return [await db.increment(key) for _ in range(20)]

        *totals, _ = await asyncio.gather(*map(write, "abcd"), cluster.stop(leader.id))

        assert totals == [[*range(1, 21)]] * 4


async def test_single_node_closes_without_a_transfer():
    async with aegis.open() as db:
        await db.put("k", "v")
        events = db.events()

    assert [event async for event in events] == []


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
@pytest.mark.parametrize("order", ["at once", "leader first", "leader last"])
async def test_closing_all_nodes_waits_for_no_timeout(order, shards):
    async with databases(f"{order}-{shards}", shards=shards) as opened:
        if order == "at once":
            await asyncio.gather(*(db.close() for db in opened))
        for db in opened if order == "leader first" else reversed(opened):
            await db.close()

        assert not any(db.node.peer_transport.connected() for db in opened)


@pytest.mark.long
async def test_transfer_skips_a_follower_that_has_just_closed():
    async with databases("skips", [*NAMES, "n4", "n5"]) as (leader, *followers):
        await followers.pop().close()  # of equally current followers, the last name is chosen
        await until(lambda: len(leader.node.peer_transport.connected()) == 3)

        await leader.close()

        assert led_groups(leader.node) == []


@pytest.mark.long
async def test_close_gives_up_if_the_successor_does_not_respond():
    async with aegis.LocalCluster(3) as cluster:
        leader = cluster.nodes[await cluster.wait_leader()]
        events = leader.events()
        leader.peer_transport.send = lambda *_, **__: None

        async with asyncio.timeout(HUNG_SECONDS):
            await cluster.stop(leader.id)

        assert [event async for event in events if isinstance(event, Drained)] != []


@pytest.mark.long
@pytest.mark.parametrize("when", ["before", "during"])
async def test_failed_node_closes_without_waiting(when):
    async with aegis.LocalCluster(3) as cluster, asyncio.timeout(HUNG_SECONDS):
        leader = await stable_leader([*cluster.nodes.values()])
        leader.peer_transport.send = lambda *_, **__: None
        stopping = asyncio.create_task(cluster.stop(leader.id))
        if when == "during":
            await until(lambda: leader.replica().raft.leadership_transfer)

        leader.abort(DiskFailed("the disk is gone"))
        await stopping

        assert led_groups(leader) == [1]


@pytest.mark.long
async def test_kill_interrupts_a_transfer():
    async with aegis.LocalCluster(3) as cluster, asyncio.timeout(HUNG_SECONDS):
        leader = await stable_leader([*cluster.nodes.values()])
        leader.peer_transport.send = lambda *_, **__: None
        stopping = asyncio.create_task(cluster.stop(leader.id))
        await until(lambda: leader.replica().raft.leadership_transfer)

        await cluster.kill(leader.id)
        await stopping

        assert led_groups(leader) == [1]


@pytest.mark.long
async def test_cancelled_close_still_transfers_leadership():
    async with nothing_left():
        for position in itertools.count():
            async with databases(f"cancelled-{position}") as (leader, *_):
                closing = await cancel_at(position, leader.close(), repeats=True)

                assert led_groups(leader.node) == []
            if not closing.cancelled():
                break


@pytest.mark.long
def test_ending_event_loop_interrupts_the_transfer_and_stops_the_node():
    """`asyncio.run` cancels all tasks when it ends, as after a second Ctrl-C."""

    async def program():
        cluster = await aegis.LocalCluster(3).__aenter__()
        leader = await stable_leader([*cluster.nodes.values()])
        leader.peer_transport.send = lambda *_, **__: None
        stopping = asyncio.create_task(cluster.stop(leader.id))
        await until(lambda: leader.replica().raft.leadership_transfer)
        return leader, stopping

    leader, stopping = asyncio.run(program())

    assert stopping.cancelled()
    assert leader.peer_transport.connected() == set()


PROGRAM = """
import atexit, contextlib, signal, threading
from aegis_replication import sync

names = ["n1", "n2", "n3"]
opened = [sync.open(name, node_id=name, peers=names, timeout=60).start() for name in names]
opened[0].put("k", "v")
for db in opened:
    for name in ("election_timeout_min_ms", "election_timeout_max_ms"):
        object.__setattr__(db.node.options.config, name, 3_600_000)
opened[0].put("k", "v", consistency="all")
[leader] = [db for db in opened if db.node.is_leader]
events, drain = leader.events(), leader.node.drain
atexit.register(lambda: print([*events][-1]))  # the stream ends when the node has stopped

def interrupt_and_drain():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
    return drain()
"""

INTERRUPTED = """
signal.signal(signal.SIGINT, signal.default_int_handler)
leader.node.drain = interrupt_and_drain
with contextlib.suppress(KeyboardInterrupt):
    leader.close()
    threading.Event().wait()
"""


@variants.quick("Ctrl-C")
@pytest.mark.process
@pytest.mark.parametrize("ending", ["atexit.register(leader.close)", INTERRUPTED], ids=["at exit", "Ctrl-C"])
def test_blocking_close_transfers_leadership_while_the_program_ends(ending, tmp_path):
    command = [sys.executable, "-c", PROGRAM + ending]

    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)

    assert (ended.returncode, ended.stdout) == (0, "Drained(is_done=True)\n"), ended.stderr
    assert "Traceback" not in ended.stderr
