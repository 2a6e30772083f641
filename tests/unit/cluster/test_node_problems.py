"""`Cluster`, `aegis status` and the HTTP status agree on the problems of a node."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._core.protocol.status import GroupStatus, StatusReport
from aegis_replication._core.replica.comparison import StateComparison
from aegis_replication._server.observability.diagnosis import diagnose
from aegis_replication._server.observability.rows import own_problems
from aegis_replication._server.observability.survey import SurveyedNode
from aegis_replication.cluster import Cluster
from aegis_replication.cluster.cluster import _describe_problems
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.parametrize(("diverged", "state"), [([], "healthy"), (["n2"], "degraded")])
def test_only_a_diverged_node_degrades_the_cluster(diverged, state, monkeypatch):
    answer = StateComparison._answer

    def answer_differently(self, digest, *more):
        answer(self, digest[::-1] if self._raft.node in diverged else digest, *more)

    monkeypatch.setattr(StateComparison, "_answer", answer_differently)

    async def main():
        async with aegis.LocalCluster(3, seed=1) as local:
            cluster = Cluster(local.client())
            await asyncio.sleep(3)
            return [node.id for node in await cluster.nodes() if node.health.lacks], await cluster.state()

    assert run(main()) == (diverged, state)


@pytest.mark.parametrize("field", ["repair", "stalled", "replaying", "states_differ"])
def test_every_view_shows_a_problem_that_an_older_node_reports(field):
    group = GroupStatus(role="leader", leader="n1", voters=["n1"], **{field: "the reason"})
    report = StatusReport(node="n1", groups={"1": group})

    [problem] = diagnose([SurveyedNode("n1", "", report)], None).problems

    assert own_problems(report, None) == [problem.text]
    assert _describe_problems(report) == [problem.text.removeprefix("n1: ")]


def test_status_advises_no_removal_of_a_diverged_node():
    group = GroupStatus(role="leader", leader="n1", voters=["n1"], states_differ="the reason")
    report = StatusReport(node="n1", groups={"1": group})

    [problem] = diagnose([SurveyedNode("n1", "", report)], None).problems

    assert problem.remedies == ()


def test_http_status_lists_each_stalled_shard():
    groups = {"0": GroupStatus(leader="n1"), "2": GroupStatus(stalled="one"), "3": GroupStatus(stalled="another")}

    assert own_problems(StatusReport(node="n1", groups=groups), None)[:2] == [
        "n1: shard 2: one",
        "n1: shard 3: another",
    ]
