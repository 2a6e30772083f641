"""A client's `timeout` behaves as an ordinary attribute."""

import copy
import gc
from unittest.mock import Mock, patch

import aegis_replication as aegis


def test_fake_client_has_a_timeout_without_the_constructor() -> None:
    class Fake(aegis.Client):
        def __init__(self) -> None:
            self.timeout = 3

    fake = Fake()
    with patch.object(fake, "timeout", 1):
        assert fake.timeout == 1

    assert fake.timeout == copy.copy(fake).timeout == 3


async def test_copy_of_a_client_has_its_own_timeout() -> None:
    async with aegis.open(timeout=60) as db:
        patient = copy.copy(db)
        patient.timeout = 120

        assert [await patient.increment("count"), await db.increment("count")] == [1, 2]
        assert (db.timeout, patient.timeout) == (60, 120)


async def test_dropped_copy_leaves_its_client_open() -> None:
    async with aegis.open(listen="127.0.0.1:0") as node, aegis.connect(node.node.client_ports[1].address) as db:
        await copy.copy(db).increment("count")
        gc.collect()

        assert await db.increment("count") == 2


async def test_calls_follow_an_assignment_although_a_subclass_defines_the_timeout() -> None:
    class Patient(aegis.Client):
        timeout = 5

    db = Patient(Mock(), ["n1"], timeout=7)
    assert db.timeout == db._dispatcher.timeout == 7

    db.timeout = 9

    assert db._dispatcher.timeout == 9
    await db.close()
