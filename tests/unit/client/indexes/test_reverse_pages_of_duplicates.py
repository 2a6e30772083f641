"""Pages in descending order that end between records with the same value in a unique index."""

from typing import Any

import pytest

import aegis_replication as aegis
from tests.support.indexed_users import BY_EMAIL, User
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.parametrize(("email", "options"), [("same", {}), (aegis.Interval(), {"shards": 2})])
@pytest.mark.parametrize(
    ("limit", "deleted", "rest"),
    [(1, "", "bac"), (1, "c", "ba"), (3, "", "c"), (3, "c", ""), (2, "ca", "")],
)
def test_later_pages_hold_each_remaining_duplicate_once(
    email: Any, options: dict[str, int], limit: int, deleted: str, rest: str
) -> None:
    async def read() -> None:
        async with aegis.LocalCluster(1, **options) as cluster:
            users = (db := cluster.client()).collection("users/", User, indexes=[BY_EMAIL])
            await users.build_indexes()
            await users.put("c", User("same"))
            for key in "abd":
                await db.collection("users/", User).put(key, User("same"))
            page, keys = await users.find(email=email, limit=limit, reverse=True), []

            for key in deleted:
                await users.delete(key)
            while page.cursor:
                page = await users.find(email=email, limit=1, cursor=page.cursor, reverse=True)
                keys += [each.key for each in page]

            assert keys == [*rest]

    run(read())


def test_page_that_omits_a_moved_duplicate_is_filled_with_later_records() -> None:
    async def read() -> None:
        async with aegis.LocalCluster(1) as cluster:
            users = (db := cluster.client()).collection("users/", User, indexes=[BY_EMAIL])
            await users.build_indexes()
            await users.put("a", User("earlier"))
            await users.put("c", User("same"))
            await db.collection("users/", User).put("d", User("same"))
            first = await users.find(email=aegis.Interval(), limit=1, reverse=True)

            await users.delete("c")
            second = await users.find(email=aegis.Interval(), limit=1, cursor=first.cursor, reverse=True)

            assert [each.key for each in (*first, *second)] == ["d", "a"]

    run(read())
