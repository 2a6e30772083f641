"""Records with a unique index take no more of a transaction's keys if they expire."""

import pytest

import aegis_replication as aegis
from aegis_replication._client.transactions import attempt
from aegis_replication.state_machine import commands
from tests.support.indexed_users import BY_EMAIL, User
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def test_an_insert_takes_four_keys_and_a_renewal_three(monkeypatch: pytest.MonkeyPatch) -> None:
    async def store() -> None:
        async with aegis.LocalCluster(1) as cluster:
            db = cluster.client()
            both = [db.collection(prefix, User, indexes=[BY_EMAIL]) for prefix in ("users/", "guests/")]
            for users in both:
                await users.build_indexes()
            for module in (attempt, commands):
                monkeypatch.setattr(module, "OPERATIONS_PER_BATCH_MAX", 40)

            for numbers, ttl in (range(10), 10), (range(10, 13), None), (range(13), 100):
                async with db.transaction() as tx:
                    for number in numbers:
                        await both[number % 2].within(tx).put(str(number), User(str(number)), ttl=ttl)

            assert await db.ttl("users/0") > 10

    run(store())


def test_a_renewal_conflicts_if_another_record_has_taken_its_value() -> None:
    async def renew() -> None:
        async with aegis.LocalCluster(1) as cluster:
            users = (db := cluster.client()).collection("users/", User, indexes=[BY_EMAIL])
            await users.build_indexes()
            await users.put("ada", User("same"), ttl=10)
            await users.within(tx := db.transaction()).put("ada", User("same"), ttl=100)

            await users.delete("ada")
            await users.put("bob", User("same"))

            with pytest.raises(aegis.Conflict):
                await tx.commit()

    run(renew())
