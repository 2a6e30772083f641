"""The dry run of a split in the middle fails if the split would."""

from contextlib import nullcontext

import pytest

import aegis_replication as aegis
from aegis_replication.errors import ChangeRefused
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


class Tally(aegis.StateMachine):
    count: int = 0

    @aegis.command
    def add(self) -> None:
        self.count += 1


@pytest.mark.parametrize(
    ("strategy", "keys", "has_midpoint"),
    [("range", [], False), ("range", ["{t}a", "{t}b"], True), ("hash", ["{t}a", "{t}b"], False)],
)
def test_dry_run_finds_a_midpoint_only_between_two_keys_that_may_part(strategy, keys, has_midpoint):
    async def main():
        async with aegis.open(shards=aegis.Sharding(strategy, 1, 1)) as db:
            for key in keys:
                await db.put(key, "v")
            with nullcontext() if has_midpoint else pytest.raises(ChangeRefused, match="has no midpoint"):
                await aegis.Cluster(db).split(2, dry_run=True)

    run(main())


def test_dry_run_does_not_take_a_shard_of_instances_for_empty():
    async def main():
        async with aegis.open(shards=aegis.Sharding("range", 1, 1), machines=[Tally]) as db:
            for key in "ab":
                await db.instance(Tally, key).add()

            assert (await aegis.Cluster(db).split(2, dry_run=True)).splitting == (2,)

    run(main())
