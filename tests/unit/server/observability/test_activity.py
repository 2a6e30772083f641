"""The samples behind the status page's charts."""

import msgspec

from aegis_replication._core.replica.commands import ProposalCounts
from aegis_replication._server.observability.activity import SLOT_COUNT, ActivityPoint, ClusterActivity, NodeActivity


def commit(replica: ProposalCounts, count: int, seconds: float = 0.002) -> None:
    replica.proposed += count
    for _ in range(count):
        replica.durations.observe(seconds)


def rates(node: NodeActivity) -> list[tuple[int, float]]:
    return [(sample.slot, sample.writes_per_second) for sample in node.report(0).samples]


def report_of(start: float, end: float, seconds: float = 0.002) -> object:
    """Return the report of a node that commits 50 writes and takes 100 requests a second."""
    node, replica = NodeActivity(), ProposalCounts()
    for elapsed in range(0, int(end - start) + 1, 2):
        node.sample(start + elapsed, 100 * elapsed, [replica])
        commit(replica, 100, seconds)
    return msgspec.to_builtins(node.report(end))


def test_write_rate_stays_correct_when_replicas_are_added_or_removed():
    node, old, new = NodeActivity(), ProposalCounts(), ProposalCounts()
    commit(old, 1000)
    node.sample(1000, 0, [old])

    commit(old, 10)
    node.sample(1002, 0, [old])
    commit(new, 6)
    node.sample(1004, 0, [new])

    assert rates(node) == [(500, 5.0), (501, 3.0)]


def test_samples_stay_even_after_a_stall_and_bounded_after_a_clock_jump():
    node, replica = NodeActivity(), ProposalCounts()
    node.sample(1000, 0, [replica])
    commit(replica, 12)

    node.sample(1001, 0, [replica])
    node.sample(1006, 0, [replica])
    assert rates(node) == [(500, 2.0), (501, 2.0), (502, 2.0)]
    node.sample(1e9, 0, [replica])
    assert len(rates(node)) == SLOT_COUNT + 1
    node.sample(1008, 0, [replica])
    assert rates(node) == []


def test_cluster_rates_sum_over_nodes_with_different_clocks():
    cluster = ClusterActivity()

    cluster.add("n1", report_of(1000, 1020), 1021)
    cluster.add("n2", report_of(5000, 5020, seconds=0.02), 1021)

    points = cluster.points(["n1", "n2"], 1021)
    assert points == [None] * (SLOT_COUNT - 10) + [ActivityPoint(100.0, 200.0, 2.5, 24.7, [])] * 10


def test_slot_without_writes_has_no_latency():
    node, cluster = NodeActivity(), ClusterActivity()
    node.sample(1000, 0, [])
    node.sample(1002, 10, [])

    cluster.add("n1", node.report(1003), 1003)

    assert cluster.points(["n1"], 1003)[-1] == ActivityPoint(0.0, 5.0, None, None, [])


def test_earlier_samples_are_marked_missing_for_restarted_but_not_new_nodes():
    cluster = ClusterActivity()
    cluster.add("n1", report_of(1000, 1020), 1021)

    cluster.add("restarted", msgspec.to_builtins(NodeActivity().report(1021)), 1021)
    cluster.add("new", msgspec.to_builtins(NodeActivity().report(1021, age_seconds=1)), 1021)

    assert cluster.points(["n1", "new", "restarted"], 1021)[-1].missing == ["restarted"]


def test_samples_of_a_dead_node_stay_until_they_leave_the_window():
    cluster = ClusterActivity()
    cluster.add("n1", report_of(1000, 1020), 1021)

    cluster.add("n2", report_of(1000, 1022), 1023)

    before, after = cluster.points(["n1", "n2"], 1023)[-2:]
    assert (before.writes_per_second, before.missing) == (100.0, [])
    assert (after.writes_per_second, after.missing) == (50.0, ["n1"])
    assert cluster.points(["n1", "n2"], 2000) == [None] * SLOT_COUNT
