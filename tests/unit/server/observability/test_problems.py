"""The problems and advice that are derived from the statuses of nodes."""

import pytest

from aegis_replication._core.protocol.management import NodeRow, ShardOverview
from aegis_replication._core.protocol.status import GroupStatus, StatusReport
from aegis_replication._server.observability.diagnosis import diagnose, setting_differences, shard_problems
from aegis_replication._server.observability.rows import single_node_summary
from aegis_replication._server.observability.survey import SurveyedNode
from aegis_replication.errors import Unavailable
from aegis_replication.log import FORMAT_HIGHEST
from aegis_replication.shard.catalog import Sharding


def test_node_without_a_leader_is_unhealthy_and_names_who_refuses_it():
    summary = single_node_summary(StatusReport("n1", groups={"1": GroupStatus()}, refused_by={"n2": "it was removed"}))

    assert (summary["healthy"], summary["troubles"]) == (False, ["n1 knows no leader", "n2 refuses it: it was removed"])


def test_follower_of_the_catalog_reports_the_leaderless_shards_in_which_it_votes():
    led = GroupStatus(leader="n2")
    groups = {"0": led, "2": led, "3": GroupStatus(), "4": GroupStatus(membership="learner")}

    assert single_node_summary(StatusReport("n1", groups=groups))["troubles"] == ["shards with no leader: 3"]


def test_decommissioning_is_advised_only_for_a_lost_node_without_replicas():
    states = [("n1", "up", 0), ("n2", "lost", 1), ("n3", "lost", 0)]
    nodes = tuple(NodeRow(name, state, False, 0.0, "", "", replicas, 0, 0, 0) for name, state, replicas in states)

    [problem] = shard_problems([], ShardOverview(1, Sharding(), (), nodes, (), (), (), 0.0, 0, 0, ()))

    assert problem.text.endswith("aegis node decommission n3")


@pytest.mark.parametrize(
    ("count", "first"), [(3, ["aegis node start --name NAME --data DIR --join HOST:PORT"]), (4, [])]
)
def test_new_node_is_advised_first_if_too_few_would_remain_to_decommission_one(count, first):
    names = [f"n{number}" for number in range(1, count + 1)]
    nodes = [SurveyedNode("n1", "n1:1", error=Unavailable("connection refused"))]
    for name in names[1:]:
        catalog = GroupStatus(role="leader" if name == "n2" else "follower", leader="n2", voters=names)
        nodes.append(SurveyedNode(name, f"{name}:1", StatusReport(name, groups={"0": catalog})))
    rows = tuple(NodeRow(name, "up", name != "n1", 0.0, "", "", 1, 0, 0, 0) for name in names)

    diagnosis = diagnose(nodes, ShardOverview(1, Sharding(), (), rows, (), (), (), 0.0, 0, 0, ()))

    assert [each.command for each in diagnosis.problems[0].remedies[1:]] == [*first, "aegis node decommission n1"]


@pytest.mark.parametrize(("received", "advice"), [(1, "the node has not received"), (2, "remove the setting")])
def test_late_cluster_setting_is_told_from_an_overridden_one(received, advice):
    def report(node, used, replicated):
        timeouts = {"heartbeat_interval": 50, "election_timeout_min": 150, "election_timeout_max": 300}
        return StatusReport(
            node,
            groups={"1": GroupStatus(format=FORMAT_HIGHEST)},
            settings={"value_bytes": used, **timeouts},
            cluster_settings={"value_bytes": replicated},
        )

    [text] = setting_differences([report("n1", 2, 2), report("n2", 1, received)], "n1")

    assert text.startswith(f"n2 uses value_bytes = 1, but the cluster uses 2: {advice}")
