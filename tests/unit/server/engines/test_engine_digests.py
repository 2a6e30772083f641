"""Replicas of an engine are compared by its `digest`."""

import threading

import pytest

from aegis_replication._core.replica import replica as replica_module
from aegis_replication._core.replica.comparison import StateComparison
from aegis_replication._server.node.probes import replica_status
from tests.support.storage_engines import Controls, Count, Tally
from tests.support.tally_clusters import add, all_applied, cluster_of, engine_of, follower_of, until


class Digested(Tally):
    def digest(self):
        assert self.thread == threading.get_ident()
        self.enter("digest")
        self.digested = self.total
        return b"%d" % self.total


@pytest.fixture(autouse=True)
def comparisons_on_request(monkeypatch):
    def rare(raft, machine, every_ms, *more):
        return StateComparison(raft, machine, every_ms * 1_000, *more)

    monkeypatch.setattr(replica_module, "StateComparison", rare)


def begin_comparison(cluster):
    comparison = cluster.nodes[cluster.leader].replica().comparison
    comparison._due_ms = comparison.advance_ms = 0.0
    return comparison


async def test_a_digest_finds_a_diverged_replica():
    async with cluster_of(Digested, Controls()) as cluster:
        await add(cluster.client(), 2)
        await all_applied(cluster)
        node = cluster.nodes[name := await follower_of(cluster)]
        engine_of(node).total += 1

        begin_comparison(cluster)

        await until(lambda: f"the state of {name} differs" in replica_status(node.replica()).states_differ)
        assert not replica_status(node.replica()).not_compared


async def test_a_replica_with_another_comparable_format_is_not_compared():
    class Deployed(Digested):
        comparable_format = property(lambda self: int(self.replica.node == "n3"))

        def digest(self):
            return super().digest() * (1 + self.comparable_format)

    async with cluster_of(Deployed, Controls()) as cluster:
        await add(db := cluster.client(), 2)
        await db.transfer_leader("n1")
        await all_applied(cluster)

        comparison = begin_comparison(cluster)

        await until(lambda: hasattr(engine_of(cluster.nodes["n2"]), "digested") and comparison._current is None)
        assert not comparison.differing


async def test_a_lagging_replica_digests_exactly_the_compared_entry():
    async with cluster_of(Digested, controls := Controls()) as cluster:
        node = cluster.nodes[name := await follower_of(cluster)]
        controls.held = {(name, "add")}
        await add(db := cluster.client(), 4)
        comparison = begin_comparison(cluster)
        await until(lambda: node.replica().comparison.requested_index)
        await add(db, 3)

        controls.released.set()

        await until(lambda: comparison._current is None)
        assert [engine_of(each).digested for each in cluster.nodes.values()] == [4, 4, 4]
        assert not comparison.differing


@pytest.mark.parametrize(
    ("digest", "text"),
    [(lambda self: "text", "must return bytes, not str"), (lambda self: next(iter(())), "StopIteration")],
)
async def test_a_failing_digest_shows_in_the_status_and_stops_nothing(digest, text):
    async with cluster_of(type("Wrong", (Tally,), {"digest": digest}), Controls(), 2) as cluster:
        await add(db := cluster.client(), 1)

        begin_comparison(cluster)

        await until(lambda: text in str(replica_status(cluster.nodes["n1"].replica()).not_compared))
        await add(db, 1)
        assert await db.query(Count()) == 2
