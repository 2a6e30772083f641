"""Tests of the command line's output about shards, with fabricated overviews and statuses."""

from msgspec.structs import replace

from aegis_replication._core.protocol.management import MoveRow, NodeRow, ShardOverview, ShardRow
from aegis_replication._core.protocol.status import parse_status
from aegis_replication._server.observability.diagnosis import shard_metrics, shard_problems
from aegis_replication._server.observability.rows import move_steps, node_row
from aegis_replication._server.observability.survey import SurveyedNode
from aegis_replication.cli.shard_output import print_map
from aegis_replication.shard.catalog import Sharding
from aegis_replication.shard.planning import Move

VOTERS = ("n1", "n2", "n3")
SHARD = ShardRow(2, VOTERS, VOTERS, "n1", 10, 2000)
NODES = tuple(NodeRow(f"n{number}", "up", True, 0.0, "", "", 1, 0, 0, 0) for number in range(1, 21))
WELL = ShardOverview(1, Sharding(), (SHARD,), NODES[:5], (), (), (), 0.0, 0, 0, ())


def status(node: str, leader: str | None, **others: object) -> SurveyedNode:
    """Return the status of a node that holds shard 2."""
    role = "leader" if node == leader else "follower"
    replica = {"role": role, "term": 1, "leader": leader, "voters": VOTERS, "last_index": 9, "applied_index": 9}
    return SurveyedNode(node, "", parse_status({"node": node, "groups": {"2": replica | others}}))


def test_map_shows_a_move_and_a_missing_copy(capsys):
    shard = replace(SHARD, voters=("n4", "n2", "n3"), copies=("n1", "n2"))
    move = MoveRow(2, ("n1",), ("n4",), "n1 is leaving", 500, 2000)

    print_map(replace(WELL, shards=(shard,), moving=(move,), remaining_s=180.0), "table")

    printed = " ".join(capsys.readouterr().out.split())
    assert "2 L- o ! + . 10 2.0 kB" in printed
    assert "2 replica n1 n4 2.0 kB n1 is leaving 25 %" in printed
    assert "1 move in progress, 0 planned, about 3 min left" in printed


def test_map_shows_each_load_and_the_reason_for_the_last_change(capsys):
    shard, node = replace(SHARD, load=1234, why="took over shard 3"), replace(NODES[0], load=2345)

    print_map(replace(WELL, shards=(shard,), nodes=(node,)), "table")

    printed = " ".join(capsys.readouterr().out.split())
    assert "requests/s last change 2 L 10 2.0 kB 1,234 took over shard 3" in printed
    assert "0 B 2,345" in printed


def test_shard_map_with_many_nodes_lists_replicas_by_name(capsys):
    print_map(replace(WELL, nodes=NODES), "table")

    assert "n1 L, n2 o, n3 o  " in capsys.readouterr().out


def test_each_planned_step_starts_from_the_previous_placement():
    planned = (Move(2, ("n4", "n2", "n3"), ""), Move(2, ("n2", "n4", "n3"), ""))

    steps = move_steps(replace(WELL, planned=planned))

    assert [(step.what, *step.sources, *step.targets) for step in steps] == [
        ("replica", "n1", "n4"),
        ("leader", "n4", "n2"),
    ]


def test_shard_has_no_leader_only_if_neither_nodes_nor_catalog_know_one():
    unled = replace(WELL, shards=(replace(SHARD, leader=None),))

    assert not list(shard_problems([status("n1", "n1")], unled))
    assert not list(shard_problems([status("n1", None)], WELL))
    assert "no leader for shard 2" in next(shard_problems([status("n1", None)], unled)).text
    assert "no leader for shard 2" in next(shard_problems([status("n1", None)], None)).text


def test_halted_shard_gets_the_advice_to_start_nodes_only_if_one_is_down():
    halted = [status(node, None, stalled="has stopped applying entries") for node in VOTERS]

    assert "start the nodes" not in next(shard_problems(halted, None)).text
    assert "start the nodes" in next(shard_problems([*halted[:2], replace(halted[2], error="refused")], None)).text


def test_partitioned_replica_is_reported_with_its_lag():
    nodes = [status("n1", "n1"), status("n2", None, last_index=4, applied_index=4)]

    assert "n2 follows no leader in shard 2" in next(shard_problems(nodes, WELL)).text
    assert [row["shard_lag_entries"] for row in shard_metrics(nodes, WELL)] == [0, 5]


def test_replica_damage_report_names_the_shard():
    assert node_row(status("n1", "n1", repair="entry 7 is damaged"))["repair"] == "shard 2: entry 7 is damaged"
