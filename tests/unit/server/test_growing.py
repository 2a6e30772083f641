"""A single embedded node grows into a cluster. A join that can't succeed says why, and changes nothing."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._server import joining
from aegis_replication.errors import WrongIdentity
from tests.support.free_ports import NOBODY, addresses
from tests.support.own_machines import bank


class Tally(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self) -> int:
        self.total += 1
        return self.total


async def roles(db):
    return {row.node: row.role for row in (await db.members()).members}


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.fixture
def nodes(tmp_path):
    """The arguments of `open` for a node with both ports, and for one that joins it."""
    listen, peer, listen2, peer2 = addresses(4)
    first = {"path": tmp_path / "n1", "listen": listen, "peer_listen": peer, "timeout": 60}
    second = {"path": tmp_path / "n2", "node_id": "n2", "listen": listen2, "peer_listen": peer2, "join": listen}
    return first, second | {"timeout": 60}


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_peer_listen_lets_a_second_node_join_and_both_restart(nodes, shards):
    first, second = nodes
    async with aegis.open(first["path"], shards=shards) as db:
        await db.put("kept", "yes")

    for _ in range(2):
        async with aegis.open(**first) as db, aegis.open(**second) as joined:
            await joined.increment("starts")
            assert (await joined.get("kept")).value == b"yes"
            assert [row.node for row in (await db.members()).members] == ["n1", "n2"]


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_node_without_a_peer_port_refuses_remote_members(nodes, shards):
    first, second = nodes

    async with aegis.open(first["path"], listen=first["listen"], shards=shards, timeout=60) as db:
        with pytest.raises(aegis.NoPeerPort, match=r"n1 has no peer port.*peer_listen"):
            await aegis.open(**second).start()
        with pytest.raises(aegis.NoPeerPort):
            await db.add_node("n3", second["peer_listen"])

    async with aegis.open(first["path"], timeout=60) as db:
        assert [row.node for row in (await db.members()).members] == ["n1"]


async def test_cluster_within_one_process_refuses_a_remote_node(nodes):
    first, second = nodes
    local = {"cluster": "within-one-process", "timeout": 60}

    async with (
        aegis.open(node_id="a", peers=["b"], listen=first["listen"], priority=2, **local) as db,
        aegis.open(node_id="b", peers=["a"], priority=0, **local),
    ):
        await db.members()
        with pytest.raises(aegis.NoPeerPort, match="a has no peer port"):
            await aegis.open(**second).start()

        assert [row.node for row in (await db.members()).members] == ["a", "b"]


async def test_node_with_a_state_machine_cannot_join_a_sharded_cluster(nodes):
    first, second = nodes
    async with aegis.open(**first | {"path": "memory"}, shards=1):
        with pytest.raises(aegis.ConfigError, match="the cluster 'aegis' has shards: join it with open"):
            await aegis.open(**second, state_machine=Tally).start()

    assert not second["path"].exists()


@pytest.mark.long
@pytest.mark.usefixtures("small_segments")
async def test_directory_of_a_separate_cluster_cannot_join(nodes):
    _, second = nodes
    async with aegis.open(second["path"], node_id="n2", timeout=60) as db:
        await db.put("own", "data")

    with pytest.raises(WrongIdentity, match="belongs to a separate cluster"):
        await aegis.open(**second).start()


async def test_start_raises_the_failure_of_a_node_that_is_joining(nodes, monkeypatch):
    async def fail(node, database, *, is_learner):
        assert node.failure is None, "a failed node asks to join"
        node.abort(MemoryError("no memory"))

    monkeypatch.setattr(joining, "_ask_to_join", fail)
    first, second = (each | {"path": "memory"} for each in nodes)
    async with aegis.open(**first):
        with pytest.raises(aegis.NodeFailed, match="no memory"):
            await aegis.open(**second).start()


def test_peer_listen_is_refused_for_peers_in_this_process():
    with pytest.raises(aegis.ConfigError, match="peer_listen: peers without addresses"):
        aegis.open(node_id="n1", peers=["n2", "n3"], peer_listen=addresses(1)[0])


@pytest.fixture
def three(tmp_path):
    """The arguments of `open` for three nodes that list each other as peers."""
    ports = iter(addresses(6))
    peers = {name: next(ports) for name in ("n1", "n2", "n3")}
    return [
        {"path": tmp_path / name, "node_id": name, "peers": peers, "listen": next(ports), "timeout": 60}
        for name in peers
    ]


@pytest.mark.long
async def test_new_node_with_its_own_machine_joins_a_single_node_that_is_among_its_peers(three):
    first, second, _ = (each | {"state_machine": aegis.PerReplica(bank.accounts)} for each in three)
    async with aegis.open(first["path"], state_machine=first["state_machine"]) as db:
        await db.call(bank.Deposit("ada", 5))

    async with aegis.open(**second) as joined, aegis.open(**first):
        assert await joined.query(bank.Balance("ada")) == 5
        await until(lambda: len(joined.node.replica().raft.configuration.voters) == 2)


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, pytest.param(2, marks=pytest.mark.long)])
async def test_new_nodes_join_a_single_node_that_is_among_their_peers(three, shards, caplog):
    first, second, third = (each | {"shards": shards} for each in three)
    async with aegis.open(first["path"], shards=shards) as db:
        await db.put("kept", "yes")

    for _ in range(2):
        async with aegis.open(**second) as early, aegis.open(**first) as db, aegis.open(**third) as late:
            assert [(await each.get("kept")).value for each in (early, late)] == [b"yes", b"yes"]
            await until(lambda: len(db.node.replica().raft.configuration.voters) == 3)
            await late.increment("starts")
            logs = [each.node.replica().raft.configurations for each in (db, early, late)]
            assert all(each.current.founders == ("n1",) for each in logs)

    assert "normal until a new node has joined" in caplog.text
    assert "stop it" not in caplog.text


@pytest.mark.long
async def test_node_that_was_started_with_peers_can_join_instead(three, caplog):
    caplog.set_level("INFO", "aegis.node")
    first, second, _ = three
    async with aegis.open(**second):
        pass
    async with aegis.open(first["path"]) as db:
        await db.put("kept", "yes")
    second |= {"peers": (), "peer_listen": second["peers"]["n2"], "join": first["listen"]}

    async with aegis.open(**first) as db, aegis.open(**second) as joined:
        assert "n2" in await roles(db)
        assert (await joined.get("kept")).value == b"yes"
        assert any("node=n2" in line and "waiting to be added" in line for line in caplog.messages)


@pytest.mark.long
async def test_node_that_gave_up_its_bootstrap_to_join_does_not_vote_in_that_of_its_peers(three):
    _, second, _ = three
    async with aegis.open(**second):
        pass
    arguments = second | {"peers": (), "peer_listen": second["peers"]["n2"], "join": NOBODY}
    member = aegis.open(**arguments)._member

    node = await member.start(joins_later=True)
    may_vote = node.groups.bootstrap_guard.may_elect(1, float("inf"), is_known=False)
    await member.stop()

    assert not may_vote


@pytest.mark.long
async def test_node_fails_with_the_reason_if_it_cannot_join_its_peers(three):
    first, second, _ = three
    async with aegis.open(first["path"], machines=[Tally]) as db:
        await db.put("kept", "yes")

    async with aegis.open(**first, machines=[Tally]) as db:
        with pytest.raises(aegis.NodeFailed, match="it lacks Tally"):
            async with aegis.open(**second) as joining_db:
                await joining_db.get("kept")

        assert await roles(db) == {"n1": "voter"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("first_changes", "second_changes", "error", "text"),
    [
        ({}, {"join": "peer port"}, aegis.Refused, "n1's port for peers: clients connect to"),
        ({}, {"cluster": "other"}, aegis.Refused, "you belong to 'other'"),
        ({}, {"node_id": None}, aegis.ConfigError, "leader is also called n1"),
        ({"machines": [Tally]}, {}, aegis.ConfigError, "it lacks Tally, which n1 replicates"),
        ({"state_machine": Tally}, {}, aegis.ConfigError, "it lacks Tally, which n1 replicates"),
        ({}, {"peer_advertise": NOBODY}, aegis.ConfigError, f"n1 got no connection to n2 at {NOBODY}"),
        ({"peer_advertise": NOBODY}, {}, aegis.ConfigError, f"n2 got no connection to n1 at {NOBODY}"),
    ],
    ids=["peer-port", "cluster", "name", "classes", "state-machine", "own-address", "leader-address"],
)
async def test_failed_join_says_why_and_leaves_the_members_unchanged(
    nodes, monkeypatch, first_changes, second_changes, error, text
):
    monkeypatch.setattr(joining, "CONTACT_TIMEOUT_SECONDS", 1.0)
    first, second = nodes
    if "join" in second_changes:
        second_changes = {"join": first["peer_listen"]}
    async with aegis.open(first["path"], **{k: v for k, v in first_changes.items() if k != "peer_advertise"}) as db:
        await db.members()

    async with aegis.open(**first | first_changes) as db:
        with pytest.raises(error, match=text):
            await aegis.open(**second | second_changes).start()

        assert await roles(db) == {"n1": "voter"}


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, pytest.param(2, marks=pytest.mark.long)])
async def test_directory_opens_without_ports_after_an_unfinished_join(nodes, shards):
    first, second = nodes
    async with aegis.open(first["path"], shards=shards) as db:
        await db.put("kept", "yes")
    async with aegis.open(**first) as db:
        await db.add_node("n2", second["peer_listen"], wait=False)

    async with aegis.open(first["path"], timeout=60) as db:
        await db.put("more", "yes")
        await db.remove_node("n2")

        assert await roles(db) == {"n1": "voter"}


@pytest.mark.long
async def test_node_joins_a_cluster_with_users_with_the_token_of_open(nodes):
    first, second = nodes
    async with aegis.open(first["path"]) as db:
        token = await db.add_user("root", "admin")

    async with aegis.open(**first) as db, asyncio.timeout(60), aegis.open(**second, token=token):
        assert "n2" in await roles(db)
