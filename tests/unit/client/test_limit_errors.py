"""An error about a limit names the key, and the setting that raises the limit or another remedy."""

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

import aegis_replication as aegis
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

MIB = 1024 * 1024

Write = Callable[[aegis.Client, str], Awaitable[object]]


@dataclass
class Page:
    title: str
    text: str


class Shelf(aegis.StateMachine):
    @aegis.command
    def measure(self, text: str) -> int:
        return len(text)


async def in_batch(db: aegis.Client, value: str) -> None:
    await db.batch().put("other", "small").put("page", value).commit()


async def in_transaction(db: aegis.Client, value: str) -> None:
    async with db.transaction() as tx:
        for key in "abcdef":
            await tx.put(key, "small")
        await tx.put("page", value)


async def in_indexed_collection(db: aegis.Client, value: str) -> None:
    pages = db.collection("page/", Page, indexes=[aegis.Index("title")])
    await pages.build_indexes()
    await pages.put("1", Page("t", value))


WRITES: dict[str, Write] = {
    "put": lambda db, value: db.put("page", value),
    "put with a ttl": lambda db, value: db.put("page", value, ttl=60),
    "compare-and-set": lambda db, value: db.cas("page", value, expect_version=0),
    "batch": in_batch,
    "transaction": in_transaction,
    "collection": lambda db, value: db.collection("page/", str).put("1", value),
    "indexed collection": in_indexed_collection,
    "queue": lambda db, value: db.queue("page", str).put(value),
}


def error_of(call: Callable[[aegis.Client], Awaitable[object]], shards: int | None = None) -> aegis.LimitExceeded:
    async def story() -> aegis.LimitExceeded:
        async with aegis.LocalCluster(1, seed=1, shards=shards, machines=[Shelf]) as cluster:
            with pytest.raises(aegis.LimitExceeded) as caught:
                await call(cluster.client())
            return caught.value

    return run(story())


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 3])
@pytest.mark.parametrize("size", [MIB + 1, 3 * MIB], ids=["value", "whole request"])
@pytest.mark.parametrize("write", WRITES)
def test_large_value_is_reported_with_its_key_and_the_setting(write: str, size: int, shards: int | None) -> None:
    error = error_of(lambda db: WRITES[write](db, "x" * size), shards)

    assert (error.what, error.limit, error.unit) == ("a value", MIB, "bytes")
    assert re.search(rf"\(key b.*page.*\): raise the setting value_bytes to at least {error.size:,}, ", str(error))
    assert "xxx" not in str(error)


def test_value_above_the_highest_limit_is_to_be_split() -> None:
    error = error_of(lambda db: db.put("page", bytes(9 * MIB)))

    assert "(key b'page'): split the value over several keys" in str(error)


def test_long_key_is_shortened_in_its_error() -> None:
    error = error_of(lambda db: db.put("k" * 70_000, ""))

    assert str(error).endswith(f"(key b'{'k' * 60}'): use a shorter key, such as a hash")


def test_large_arguments_are_reported_with_the_instance_and_the_setting() -> None:
    error = error_of(lambda db: db.instance(Shelf, "top").measure("x" * 3 * MIB))

    assert re.match(r"Shelf.measure on b'top' has .*: raise the setting value_bytes to at least 1,572,", str(error))
    assert str(error).endswith("(a request may take twice value_bytes)")


@pytest.mark.long
def test_setting_that_the_error_suggests_admits_the_request() -> None:
    async def write(db: aegis.Client) -> None:
        await db.batch().put("a", bytes(MIB)).put("b", bytes(MIB)).put("c", bytes(MIB)).commit()

    needed = re.search(r"at least ([\d,]+),", str(error_of(write)))
    assert needed

    async def story() -> None:
        async with aegis.LocalCluster(1, seed=1, value_bytes=int(needed[1].replace(",", ""))) as cluster:
            await write(cluster.client())

    run(story())
