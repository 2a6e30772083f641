"""Tests of `aegis status` with scripted replies: the leader, missing nodes and other problems."""

import pytest

from aegis_replication._server.observability.diagnosis import diagnose
from aegis_replication.cli import status
from aegis_replication.cli.target import Target
from aegis_replication.errors import Unavailable
from tests.support import variants

VOTERS = ["n1", "n2", "n3"]
ADDRESSES = {"n1": "h:1", "n2": "h:2", "n3": "h:3"}


def answer(
    node: str, role: str, term: int = 5, leader: str | None = "n1", known: tuple[str, ...] = (), format_highest: int = 1
) -> dict:
    group = {"role": role, "term": term, "leader": leader, "voters": VOTERS}
    indexes = {"last_index": 9, "committed_index": 8, "applied_index": 7, "format": 1, "format_highest": format_highest}
    return {
        "node": node,
        "client_address": ADDRESSES[node],
        "addresses": {name: ADDRESSES[name] for name in known},
        "groups": {"1": {**group, **indexes}},
        "disk": {"flush_p50_ms": 0.5, "flush_p99_ms": 1.0, "flush_mode": "inline"},
    }


@pytest.fixture
def nodes(monkeypatch):
    """The reply of each node, by address. All other addresses are silent."""
    answers: dict[str, dict] = {}

    def ask(address: str, *, timeout: float, cluster: str, **credentials: object) -> dict:
        if address not in answers:
            raise Unavailable(f"no node responds at {address}")
        return answers[address]

    monkeypatch.setattr(status, "ask_status", ask)
    return answers


def answer_all(nodes: dict[str, dict]) -> None:
    """Script three healthy nodes, with n1 as the leader."""
    for address, node, role in (("h:1", "n1", "leader"), ("h:2", "n2", "follower"), ("h:3", "n3", "follower")):
        nodes[address] = answer(node, role)


def shown(aegis, *endpoints: str):
    return aegis("status", "--endpoints", ",".join(endpoints), "-o", "json")


def test_status_discovers_all_nodes_from_one_address(aegis, nodes):
    nodes["h:1"] = answer("n1", "leader", known=("n2", "n3"))
    nodes["h:2"], nodes["h:3"] = answer("n2", "follower"), answer("n3", "follower")

    ran = shown(aegis, "h:1")

    assert ran.code == 0
    assert ran.json["leader"] == "n1"
    assert [(row["node"], row["role"], row["lag_entries"]) for row in ran.json["nodes"]] == [
        ("n1", "leader", 2),
        ("n2", "follower", 2),
        ("n3", "follower", 2),
    ]


@pytest.mark.long
def test_status_shows_each_store_and_warns_if_they_differ(aegis, nodes):
    answer_all(nodes)
    del nodes["h:3"]
    nodes["h:1"]["disk"]["store"] = nodes["h:2"]["disk"]["store"] = "disk"
    assert shown(aegis, *ADDRESSES.values()).json["differences"] == []
    nodes["h:3"] = answer("n3", "follower")

    table = aegis("status", "--endpoints", "h:1,h:2,h:3", "-o", "table")

    assert [row["store"] for row in shown(aegis, *nodes).json["nodes"]] == ["disk", "disk", "memory"]
    assert (table.code, table.out.count("disk"), table.out.count("memory")) == (0, 2, 1)
    assert "store differs: disk on n1, n2; memory on n3" in table.err


def test_silent_address_and_missing_voter_are_reported_as_one_node(aegis, nodes):
    nodes["h:1"], nodes["h:2"] = answer("n1", "leader", known=("n2",)), answer("n2", "follower")

    ran = shown(aegis, "h:1", "h:2", "h:3")

    assert ran.code == 7
    assert [(row["node"], row["role"], row["address"]) for row in ran.json["nodes"]][2] == ("n3", "unreachable", "h:3")
    assert ran.json["leader"] == "n1"
    assert len(ran.json["troubles"]) == 1


def test_missing_voter_without_an_address_is_reported(aegis, nodes):
    nodes["h:1"], nodes["h:2"] = answer("n1", "leader", known=("n2",)), answer("n2", "follower")

    ran = shown(aegis, "h:1")

    assert ran.code == 7
    assert [(row["node"], row["address"]) for row in ran.json["nodes"]][2] == ("n3", "?")


def test_disconnected_learner_is_reported(aegis, nodes):
    answer_all(nodes)
    nodes["h:1"]["groups"]["1"]["learners"] = ["n4"]

    ran = shown(aegis, "h:1", "h:2", "h:3")

    assert ran.code == 7
    assert ran.json["troubles"] == ["n4: no node has a connection to it"]


def test_leader_without_a_majority_is_not_reported_as_leader(aegis, nodes):
    nodes["h:1"] = answer("n1", "leader", term=4)
    nodes["h:2"], nodes["h:3"] = (answer(name, "candidate", 5, leader=None) for name in ("n2", "n3"))

    ran = shown(aegis, "h:1", "h:2", "h:3")

    assert ran.code == 7
    assert ran.json["leader"] is None
    assert ran.json["troubles"] == ["there is no leader with a majority"]


def test_status_reports_the_leader_with_the_highest_term(aegis, nodes):
    nodes["h:1"] = answer("n1", "leader", term=4)
    nodes["h:2"], nodes["h:3"] = answer("n2", "leader", 5, leader="n2"), answer("n3", "follower", 5, leader="n2")

    assert shown(aegis, "h:1", "h:2", "h:3").json["leader"] == "n2"


def test_table_output_names_the_unreachable_node_on_stderr(aegis, nodes):
    nodes["h:1"], nodes["h:2"] = answer("n1", "leader", known=("n2",)), answer("n2", "follower")

    ran = aegis("status", "--endpoints", "h:1,h:2,h:3")

    assert "n3: no node responds at h:3" in ran.err
    assert "unreachable" in ran.out


def test_removed_offline_node_is_not_reported(aegis, nodes):
    for address, (node, role) in {"h:1": ("n1", "leader"), "h:2": ("n2", "follower")}.items():
        nodes[address] = answer(node, role, known=("n1", "n2", "n3"))
        nodes[address]["groups"]["1"]["voters"] = ["n1", "n2"]

    ran = shown(aegis, "h:1")

    assert ran.code == 0
    assert [row["node"] for row in ran.json["nodes"]] == ["n1", "n2"]


def test_voter_that_considers_itself_removed_is_reported(aegis, nodes):
    nodes["h:1"] = answer("n1", "leader", known=("n2", "n3"))
    nodes["h:2"], nodes["h:3"] = answer("n2", "follower"), answer("n3", "follower")
    nodes["h:3"]["groups"]["1"]["membership"] = "removed"

    ran = shown(aegis, "h:1")

    assert ran.code == 7
    assert ran.json["troubles"] == ["n3 is a voter, but its data directory doesn't record that: see aegis node list"]
    assert ran.json["nodes"][2]["role"] == "removed"


@pytest.mark.long
def test_status_names_the_node_that_blocks_a_format_upgrade(aegis, nodes):
    nodes["h:1"] = answer("n1", "leader", format_highest=2)
    nodes["h:2"], nodes["h:3"] = answer("n2", "follower"), answer("n3", "follower", format_highest=2)

    table = aegis("status", "--endpoints", "h:1,h:2,h:3")
    rows = shown(aegis, "h:1", "h:2", "h:3").json["nodes"]
    del nodes["h:2"]
    without = aegis("status", "--endpoints", "h:1,h:2,h:3")
    nodes["h:2"] = answer("n2", "follower", format_highest=2)
    equal = aegis("status", "--endpoints", "h:1,h:2,h:3")

    assert [(row["format"], row["format_highest"]) for row in rows] == [(1, 2), (1, 1), (1, 2)]
    assert "the cluster uses format 1 until all members support 2: n2 supports up to 1\n" in table.err
    assert "the cluster uses format 1 until all members support 2: n2 is unreachable\n" in without.err
    assert "the cluster uses format" not in equal.err


def test_node_with_an_unknown_name_is_identified_by_address(aegis, nodes):
    nodes["h:1"] = answer("n1", "leader", format_highest=2)

    ran = aegis("status", "--endpoints", "h:1,h:2,h:3")

    assert "a node with an unknown name: no node responds at h:3" in ran.err
    assert "?" not in ran.err


def test_second_cluster_with_the_same_name_is_reported(aegis, nodes):
    """A node that lost its disk was bootstrapped again, and accepts writes that the others never see."""
    nodes["h:1"], nodes["h:2"] = answer("n1", "leader", known=("n2", "n3")), answer("n2", "follower")
    nodes["h:3"] = answer("n3", "leader", 2, leader="n3")
    nodes["h:3"]["groups"]["1"]["voters"] = ["n3"]

    ran = shown(aegis, "h:1")

    assert ran.code == 7
    assert ran.json["leader"] == "n1"
    assert [trouble.partition(":")[0] for trouble in ran.json["troubles"]] == [
        "n3 leads a separate cluster (n3) from that of n1"
    ]


def test_voter_that_does_not_follow_the_leader_is_reported(aegis, nodes):
    nodes["h:1"], nodes["h:2"] = answer("n1", "leader", known=("n2", "n3")), answer("n2", "follower")
    nodes["h:3"] = answer("n3", "pre-candidate", leader=None)

    ran = shown(aegis, "h:1")

    assert ran.code == 7
    assert ran.json["troubles"][0].startswith("n3 doesn't follow n1: it is a pre-candidate in term 5")


def test_old_voter_that_returns_after_a_recovery_is_reported(aegis, nodes):
    nodes["h:1"] = answer("n1", "leader", known=("n2", "n3"))
    nodes["h:1"]["groups"]["1"]["voters"] = ["n1"]
    nodes["h:2"] = answer("n2", "pre-candidate", leader=None)
    nodes["h:2"]["groups"]["1"]["membership"] = "voter"

    ran = shown(aegis, "h:1", "h:2")

    assert ran.code == 7
    assert any(each.startswith("n2 considers itself a voter, but n1 doesn't") for each in ran.json["troubles"])


def test_rejected_node_reports_the_reason_if_no_other_node_responds(aegis, nodes):
    """The node was removed while it was down, and doesn't know that."""
    nodes["h:3"] = {**answer("n3", "pre-candidate", leader=None), "refused_by": {"n1": "n3 is not a member"}}

    ran = shown(aegis, "h:3")

    assert ran.code == 7
    assert "n3 is refused by n1: n3 is not a member" in ran.json["troubles"]


def test_full_disk_is_reported(aegis, nodes):
    answer_all(nodes)
    nodes["h:2"]["disk"]["full"] = "the disk of /data is full"

    ran = shown(aegis, "h:1", "h:2", "h:3")

    assert ran.code == 7
    assert ran.json["troubles"] == ["n2: the disk of /data is full"]


def test_lag_is_measured_against_the_leaders_last_index(aegis, nodes):
    """A lagging node's own log doesn't show how much it lacks."""
    answer_all(nodes)
    nodes["h:1"]["groups"]["1"]["last_index"] = 100

    assert [row["lag_entries"] for row in shown(aegis, "h:1", "h:2", "h:3").json["nodes"]] == [93, 93, 93]


def test_diverged_replica_state_is_reported_once(aegis, nodes):
    answer_all(nodes)
    for each in nodes.values():
        each["groups"]["1"]["states_differ"] = "the state of n3 differs from that of the other replicas"

    ran = shown(aegis, "h:1", "h:2", "h:3")

    assert ran.code == 7
    assert ran.json["troubles"] == ["the state of n3 differs from that of the other replicas"]


def test_discovered_addresses_must_belong_to_the_first_nodes_cluster(monkeypatch) -> None:
    asked = {}

    def ask(address: str, *, cluster: str, **options: object) -> dict:
        asked[address] = cluster
        return answer("n1", "leader", known=("n2",)) | {"cluster": "orders"}

    monkeypatch.setattr(status, "ask_status", ask)

    status.fetch_all_statuses(Target("h:1"))

    assert asked == {"h:1": "", "h:2": "orders"}


def connect_all(nodes: dict[str, dict]) -> None:
    """Let each node that answers know the addresses of all others, and be connected to them."""
    for each in nodes.values():
        each.update(addresses=ADDRESSES, connected_peers=[name for name in VOTERS if name != each["node"]])


def commands_advised(*endpoints: str) -> set[str]:
    """Return the commands that the status page offers as remedies."""
    found = diagnose(status.fetch_all_statuses(Target(",".join(endpoints))), None)
    return {remedy.command for problem in found.problems for remedy in problem.remedies}


@variants.quick("reached2-n1 leads, but too few of its followers can be reached from here")
@pytest.mark.parametrize(
    ("reached", "said"),
    [
        (("h:2", "h:3"), "n1 leads, but can't be reached from here"),
        (("h:2",), "n1 leads, but can't be reached from here"),
        (("h:1",), "n1 leads, but too few of its followers can be reached from here"),
    ],
)
def test_leader_is_not_denied_if_only_the_client_is_cut_off(aegis, nodes, reached, said):
    answer_all(nodes)
    connect_all(nodes)
    for address in nodes.keys() - reached:
        del nodes[address]

    ran = shown(aegis, *reached)

    assert (ran.code, ran.json["leader"]) == (7, "n1")
    assert ran.json["troubles"][-1].startswith(said)
    assert "no leader" not in ran.err
    assert commands_advised(*reached) == {"aegis status --endpoints HOST:PORT"}


def test_leader_to_which_its_followers_have_no_connection_is_not_reported(aegis, nodes):
    nodes["h:2"] = answer("n2", "follower") | {"connected_peers": ["n3"]}
    nodes["h:3"] = answer("n3", "follower") | {"connected_peers": ["n2"]}

    ran = shown(aegis, "h:2", "h:3")

    assert (ran.json["leader"], ran.json["troubles"][-1]) == (None, "there is no leader with a majority")


def test_connected_nodes_that_deny_a_leader_do_not_count_for_it(aegis, nodes):
    nodes["h:1"] = answer("n1", "leader", term=4)
    nodes["h:2"], nodes["h:3"] = (answer(name, "candidate", 5, leader=None) for name in ("n2", "n3"))
    connect_all(nodes)

    assert shown(aegis, "h:1").json["troubles"] == ["there is no leader with a majority"]


def test_status_without_any_answer_advises_no_recovery(aegis, nodes):
    ran = shown(aegis, "h:1")

    assert (ran.code, ran.json["troubles"][-1]) == (7, "no node can be reached from here, so the leader is unknown")
    assert not [command for command in commands_advised("h:1") if "recover" in command]


def test_unreachable_leaders_of_shards_are_told_from_missing_ones(aegis, nodes):
    for address, name in (("h:2", "n2"), ("h:3", "n3")):
        nodes[address] = answer(name, "follower")
        led = nodes[address]["groups"]["1"]
        nodes[address]["groups"] = {"0": led, "2": led, "3": led | {"leader": None}}
    connect_all(nodes)

    ran = shown(aegis, "h:2")

    assert "n1 leads, but can't be reached from here" in ran.err
    assert "the leader of shard 2 can't be reached from here" in ran.err
    assert "no leader for shard 3:" in ran.err
    assert "the catalog has no leader" not in ran.err


@pytest.mark.long
def test_early_warnings_are_shown_without_making_the_cluster_unhealthy(aegis, nodes):
    answer_all(nodes)
    nodes["h:2"]["warnings"] = ["its certificate expires"]

    table = aegis("status", "--endpoints", "h:1,h:2,h:3")

    assert (table.code, table.err) == (0, "aegis: n2: its certificate expires\n")
    assert [row["warnings"] for row in shown(aegis, *nodes).json["nodes"]] == [[], ["its certificate expires"], []]
