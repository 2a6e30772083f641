"""Tests of adding, removing and replacing real nodes under load, without losing writes."""

import asyncio
import json
import shutil
import time
from contextlib import asynccontextmanager
from random import Random

import pytest

from aegis_replication._client.client import connect
from aegis_replication._server.assembly import open_storage
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cli import exit_codes
from aegis_replication.errors import AegisError, LearnerLags, OutcomeUnknown, Refused, WouldLoseQuorum
from aegis_replication.log import FORMAT_HIGHEST, FORMAT_PREVIOUS
from aegis_replication.simulation.checkers import linearizability
from aegis_replication.simulation.checkers.linearizability import NEVER_RETURNED, UNKNOWN, Operation
from tests.process.copies import ORIGINAL
from tests.process.launch_node import CALM_MS
from tests.support.copies import compare_replicas
from tests.support.free_ports import NOBODY
from tests.support.waiting import group_of, until

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0
SEED = 20261124


def started(cluster: LocalProcesses) -> LocalProcesses:
    cluster.start()
    cluster.wait_leader()
    # Until its leader has seen a node keep up for a heartbeat, it lets nobody go without whom all would wait for it.
    until("all are known and level", lambda: all(row["incarnation"] and row["is_level"] for row in listed(cluster)))
    cluster.wait_caught_up()
    return cluster


def listed(cluster: LocalProcesses) -> list[dict]:
    async def main():
        async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
            return await database.members()

    members = asyncio.run(main())
    return [{name: getattr(row, name) for name in row.__struct_fields__} for row in members.members]


def roles(cluster: LocalProcesses) -> dict[str, str]:
    return {row["node"]: row["role"] for row in listed(cluster)}


@asynccontextmanager
async def judged(cluster: LocalProcesses, seed: int):
    """Run a few clients on a few registers during the block, then check that their history is linearizable."""
    history: list[Operation] = []
    ending = asyncio.Event()
    moments = iter(range(10**9))

    async def play(index: int, database) -> None:
        random = Random(f"{seed}/{index}")
        number = 0
        while not ending.is_set():
            number += 1
            key, value = f"register/{random.randrange(3)}", b"%d.%d" % (index, number)
            action = random.choice([("get",), ("get",), ("put", value), ("delete",)])
            called = next(moments)
            try:
                if action[0] == "get":
                    found = await database.get(key, timeout=HUNG_SECONDS)
                    result = found.value if found is not None else None
                elif action[0] == "put":
                    result = await database.put(key, value, timeout=HUNG_SECONDS) > 0
                else:
                    result = await database.delete(key, timeout=HUNG_SECONDS) > 0
            except OutcomeUnknown:
                history.append(Operation(str(index), key, action, called, NEVER_RETURNED, UNKNOWN))
            else:
                history.append(Operation(str(index), key, action, called, next(moments), result))
            await asyncio.sleep(0.01)

    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database, asyncio.TaskGroup() as group:
        for index in range(3):
            group.create_task(play(index, database))
        try:
            yield history
        finally:
            ending.set()
    assert linearizability.check(history) is None


@pytest.mark.long
async def test_five_nodes_are_replaced_one_by_one_under_load_and_kills(cluster_of, loaded):
    cluster = started_cluster = await asyncio.to_thread(started, cluster_of(count=5))
    random, initial_voters = Random(SEED), sorted(cluster.nodes)

    async with judged(cluster, SEED) as history, loaded(cluster, SEED) as load:
        for number, old in enumerate(initial_voters, 6):
            await load.wait_more(150)
            new = cluster.add(f"n{number}")
            new.options = [*new.options, "--learner"]
            await asyncio.to_thread(new.start)
            victim = random.choice([name for name in cluster.nodes if name not in (old, new.node)])
            async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as operator:
                replacing = asyncio.create_task(replaced(operator, old, new))
                await asyncio.to_thread(cluster.nodes[victim].kill)
                await asyncio.to_thread(cluster.nodes[victim].start)
                await replacing
            await load.wait_more(100)
            await asyncio.to_thread(cluster.forget, old)
        await load.wait_more(200)
        load.end()
        lost = await load.find_lost()

    print(f"seed {SEED}: {load.acknowledged} acknowledged, {len(history)} judged")
    assert lost == []
    assert sorted(cluster.nodes) == ["n10", "n6", "n7", "n8", "n9"]
    assert await asyncio.to_thread(roles, cluster) == dict.fromkeys(cluster.nodes, "voter")
    await asyncio.to_thread(cluster.wait_caught_up)
    assert set((await asyncio.to_thread(cluster.stop)).values()) == {0}
    assert compare_replicas({name: node.directory for name, node in started_cluster.nodes.items()}).equal


async def replaced(operator, old: str, new) -> None:
    """Replace a node, and retry until that succeeds. The request is idempotent."""
    deadline = time.monotonic() + HUNG_SECONDS
    while True:
        try:
            await operator.replace_node(old, new.node, new.peer_address, timeout=HUNG_SECONDS)
        except OutcomeUnknown, WouldLoseQuorum, LearnerLags:  # the leader was killed, or others are away just now
            assert time.monotonic() < deadline, f"hung: {new.node} in the place of {old}"
            await asyncio.sleep(0.2)
        else:
            return


@pytest.mark.long
def test_wiped_voter_is_rejected_until_it_is_removed_and_added_again(cluster_of):
    """A node with the same name and an empty log has forgotten its votes, so it could make a second majority."""
    cluster = started(cluster_of(changed="calm"))
    leader = cluster.wait_leader()
    wiped = next(name for name in sorted(cluster.nodes) if name != leader)
    other = next(name for name in sorted(cluster.nodes) if name not in (leader, wiped))
    cluster.nodes[wiped].kill()
    shutil.rmtree(cluster.nodes[wiped].directory)
    cluster.nodes[wiped].start()
    until(
        "the wiped node is refused",
        lambda: "a new directory doesn't have the node's earlier votes" in log_of(cluster, wiped),
    )

    # With the other one gone too there is no majority: the wiped one must not make one.
    cluster.nodes[other].kill()
    until("nobody leads", lambda: cluster.leader() is None)
    assert group_of(cluster, wiped)["role"] != "leader"
    time.sleep(1.0)
    assert cluster.leader() is None
    cluster.nodes[other].start()
    cluster.wait_leader()
    until("the new leader refuses it", lambda: any(row["refused"] for row in listed(cluster)))
    with pytest.raises(Refused, match=f"{wiped} is a voter, but n. refuses its connections"):
        run(cluster, lambda database: database.add_node(wiped, cluster.nodes[wiped].peer_address))

    until("the others are level", lambda: all(row["is_level"] for row in listed(cluster) if row["node"] != wiped))
    run(cluster, lambda database: database.remove_node(wiped))
    run(cluster, lambda database: database.add_node(wiped, cluster.nodes[wiped].peer_address))
    assert roles(cluster) == dict.fromkeys(cluster.nodes, "voter")


def log_of(cluster: LocalProcesses, name: str) -> str:
    return cluster.nodes[name].log_path.read_text(errors="replace")


def run(cluster: LocalProcesses, use):
    async def main():
        async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
            return await use(database)

    return asyncio.run(main())


def test_sigterm_transfers_leadership_before_the_leader_stops(cluster_of):
    cluster = started(cluster_of(changed="calm"))
    leader = cluster.wait_leader()
    term = group_of(cluster, leader)["term"]

    assert cluster.nodes[leader].terminate() == 0

    following = [name for name in cluster.nodes if name != leader]
    until("another leads", lambda: cluster.leader() in following)
    until("it says why", lambda: any("transferred leadership" in log_of(cluster, name) for name in following))
    assert group_of(cluster, cluster.wait_leader())["term"] == term + 1


@pytest.mark.long
def test_removed_node_that_keeps_running_neither_disrupts_nor_rejoins(cluster_of):
    cluster = started(cluster_of(changed="calm"))
    leader = cluster.wait_leader()
    removed = next(name for name in sorted(cluster.nodes) if name != leader)

    run(cluster, lambda database: database.remove_node(removed))
    until("it knows", lambda: group_of(cluster, removed)["membership"] == "removed")
    term = group_of(cluster, leader)["term"]
    cluster.nodes[removed].kill()
    cluster.nodes[removed].start()  # with the peers of its first start, as a unit file has them
    until("it is refused", lambda: "is not a member" in log_of(cluster, removed))
    cluster.nodes[removed].kill()
    cluster.nodes[removed].join = cluster.nodes[leader].client_address  # nor does it add itself again
    cluster.nodes[removed].start()
    until("it waits", lambda: "won't rejoin automatically" in log_of(cluster, removed))

    assert removed not in roles(cluster)
    assert (cluster.wait_leader(), group_of(cluster, leader)["term"]) == (leader, term)


def test_removing_the_leader_elects_a_new_one(cluster_of):
    cluster = started(cluster_of(changed="calm"))
    leader = cluster.wait_leader()

    members = run(cluster, lambda database: database.remove_node(leader))

    assert leader not in [row.node for row in members.members]
    until("another leads", lambda: cluster.leader() not in (None, leader))


def test_cluster_learns_a_nodes_changed_address(cluster_of):
    cluster = started(cluster_of(changed="calm"))
    leader = cluster.wait_leader()
    moved = next(name for name in sorted(cluster.nodes) if name != leader)
    node = cluster.nodes[moved]
    assert node.terminate() == 0
    node.peer_address = cluster.add("spare").peer_address
    node.peers = {**node.peers, moved: node.peer_address}
    del cluster.nodes["spare"]

    node.start()

    until(
        "its new address is known",
        lambda: {row["node"]: row["address"] for row in listed(cluster)}[moved] == node.peer_address,
    )
    cluster.wait_caught_up()


def test_joining_node_is_rejected_by_a_cluster_with_another_name(cluster_of):
    cluster = started(cluster_of(changed="calm"))
    stranger = cluster.add("n4")
    stranger.options = ["--cluster", "another"]
    stranger.start()

    until("it is refused", lambda: "you belong to 'another'" in log_of(cluster, "n4"))

    assert "n4 can't join" in log_of(cluster, "n4")
    assert not stranger.directory.exists()
    assert sorted(roles(cluster)) == ["n1", "n2", "n3"]


def start_as_interrupted_joiner(node):
    """Start a node without --join and --peers, on the directory of a joining node that ended before it was added."""
    open_storage(node.directory, "tests", node.node, joins=True).close()
    node.join, node.peers = "", {}
    node.start()


def test_interrupted_join_does_not_bootstrap_a_new_cluster(cluster_of):
    cluster = cluster_of()
    node = cluster.add("n4")
    start_as_interrupted_joiner(node)

    until("it runs again", lambda: "is ready" in log_of(cluster, "n4"))

    assert group_of(cluster, "n4")["membership"] == "waiting"
    assert group_of(cluster, "n4")["role"] == "follower"


# --- the commands ---------------------------------------------------------------------------------------------------


@pytest.fixture
def aegis(cluster_of):
    cluster = started(cluster_of(changed="calm"))

    def call(*words: str, timeout: str = "20") -> tuple[int, str, str]:
        options = ("--endpoints", cluster.endpoints, "--timeout", timeout)
        ran = ORIGINAL.run(*words, *options, text=True, timeout=HUNG_SECONDS)
        return ran.returncode, ran.stdout, ran.stderr

    call.cluster = cluster
    return call


@pytest.mark.long
def test_membership_commands_are_idempotent(aegis):
    cluster = aegis.cluster
    new = cluster.add("n4")
    new.options = [*new.options, "--learner"]
    new.start()
    until("it is a learner", lambda: roles(cluster).get("n4") == "learner")

    for words in (
        ("node", "promote", "n4"),
        ("node", "demote", "n4"),
        ("node", "replace", "n3", f"n4={new.peer_address}"),
        ("node", "add", f"n4={new.peer_address}"),
        ("node", "remove", "n3"),
        ("cluster", "transfer-leader", "n4"),
    ):
        until("all are level", lambda: all(row["is_level"] for row in listed(cluster)))
        for _ in range(2):
            code, _, talk = aegis(*words)
            assert (code, talk.count("internal error")) == (exit_codes.OK, 0), (words, talk)

    code, out, _ = aegis("node", "list", "-o", "json")
    answer = json.loads(out)
    assert code == exit_codes.OK
    assert (answer["leader"], sorted(row["node"] for row in answer["members"])) == ("n4", ["n1", "n2", "n4"])
    assert set(answer["members"][0]) == {
        "node", "role", "is_leader", "match_index", "lag_entries", "is_level", "silent_ms", "replaces", "priority",
        "address", "client_address", "incarnation", "format_highest", "refused",
    }  # fmt: skip


def test_adding_a_node_of_an_older_release_fails_immediately_with_the_reason(aegis):
    """The node can't take part, so waiting is pointless. This one was interrupted while it joined."""
    new = aegis.cluster.add("n4")
    new.environment["AEGIS_RAFT__FORMAT_HIGHEST"] = str(FORMAT_PREVIOUS)
    start_as_interrupted_joiner(new)

    code, _, talk = aegis("node", "add", f"n4={new.peer_address}", timeout=str(HUNG_SECONDS))
    _, _, listed = aegis("node", "list")

    reason = f"n4 supports formats up to {FORMAT_PREVIOUS}, but this group writes format {FORMAT_HIGHEST}: upgrade n4"
    why = f"refuses its connections: {reason}"
    assert code == exit_codes.ERROR
    assert why in talk
    assert why.replace("refuses its connections", "refuses connections from n4") in listed


@pytest.mark.long
def test_membership_commands_reject_invalid_changes_with_a_reason(aegis):
    cluster = aegis.cluster
    leader = cluster.wait_leader()
    others = [name for name in sorted(cluster.nodes) if name != leader]

    assert aegis("node", "promote", "n9")[0] == exit_codes.NOT_FOUND
    assert aegis("node", "add", "n9")[0] == exit_codes.USAGE
    assert aegis("node", "add", "n9=nowhere")[0] == exit_codes.USAGE
    assert aegis("cluster", "transfer-leader", "n9")[0] == exit_codes.NOT_FOUND
    cluster.nodes[others[0]].kill()
    until("it is missed", lambda: any((row["silent_ms"] or 0) > CALM_MS + 150 for row in listed(cluster)))
    code, _, talk = aegis("node", "remove", others[1])
    assert code == exit_codes.CONFLICT
    assert f"{others[0]} did not respond recently" in talk
    code, _, talk = aegis("node", "add", f"n9={NOBODY}", timeout="5")
    assert code == exit_codes.OUTCOME_UNKNOWN
    assert "n9 was added, but" in talk
    code, _, talk = aegis("node", "promote", "n9")
    assert code == exit_codes.CONFLICT
    assert "is still lagging" in talk
    assert aegis("node", "remove", "n9")[0] == exit_codes.OK


async def test_client_raises_typed_errors_for_rejected_membership_changes(cluster_of):
    cluster = await asyncio.to_thread(started, cluster_of(changed="calm"))
    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
        await database.add_node("n9", NOBODY, wait=False)

        with pytest.raises(LearnerLags):
            await database.promote("n9")
        with pytest.raises(AegisError, match="host:port"):
            await database.add_node("n8", "nowhere")
