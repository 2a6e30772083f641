"""`delete_range` with a limit over several shards, when keys vanish after it has listed them."""

from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._client.sharding import shards
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


async def delete_three(before_second_round: Callable[[aegis.Client], Awaitable[Any]]) -> tuple[int, bytes]:
    """Delete three of the keys "a" to "f" while "a" vanishes. Return the result and the remaining keys."""
    async with aegis.LocalCluster(1, shards=aegis.Sharding("range", 1, replication_factor=1)) as cluster:
        db, divide, rounds = cluster.client(), shards._divide_limit, 0
        for key in "abcdef":
            await db.put(key, "")
        await aegis.Cluster(db).split(2, at="f")
        await db.count()

        async def divide_and_disturb(*arguments: Any) -> Any:
            nonlocal rounds
            if (rounds := rounds + 1) == 2:
                await before_second_round(db)
            parts = await divide(*arguments)
            await db.delete("a")
            return parts

        with patch.object(shards, "_divide_limit", divide_and_disturb):
            return await db.delete_range(start="a", limit=3), b"".join([item.key async for item in db.scan()])


def test_later_key_replaces_one_that_has_vanished() -> None:
    assert run(delete_three(lambda db: db.count())) == (3, b"ef")


def test_limit_holds_across_a_split_between_two_rounds() -> None:
    assert run(delete_three(lambda db: aegis.Cluster(db).split(2, at="d"))) == (3, b"ef")


def test_failure_of_a_later_round_reports_the_removed_keys() -> None:
    async def fail(db: aegis.Client) -> None:
        raise aegis.Unavailable("no leader")

    with pytest.raises(aegis.OutcomeUnknown, match="at least 2 keys were removed: no leader"):
        run(delete_three(fail))
