"""A query that blocks its leader makes all members wait longer, so that its next attempt deposes nobody."""

import asyncio

import pytest

import aegis_replication as aegis
from tests.support.own_machines import Add, Lines, journal_with
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def block(seconds):
    asyncio.get_running_loop().now += seconds


@pytest.mark.parametrize(("seconds", "is_slow"), [(1.2, True), (0.01, False)])
@pytest.mark.parametrize("kind", ["class", "own machine"])
def test_members_wait_longer_only_after_a_slow_query(kind, seconds, is_slow):
    class Reports(aegis.StateMachine):
        count: int = 0

        @aegis.command
        def add(self) -> None:
            self.count += 1

        @aegis.query
        def report(self) -> None:
            block(seconds)

    own = {"state_machine": journal_with(query=lambda self, query: block(seconds))}
    options, command, query = ({"machines": [Reports]}, Reports.add, Reports.report)
    if kind == "own machine":
        options, command, query = own, Add(b""), Lines()

    async def main():
        async with aegis.LocalCluster(3, seed=1, **options) as cluster:
            await (db := cluster.client(timeout=30)).call(command)
            await asyncio.sleep(2)
            await db.query(query)
            await asyncio.sleep(2)
            return [node.replica().raft._state.patience_ms for node in cluster.nodes.values()]

    assert [each >= 2000 * seconds for each in run(main())] == [is_slow] * 3
