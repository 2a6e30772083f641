"""Tests the writes of a collection that keep a record's ttl or lease."""

import math
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import Index, sync
from aegis_replication._client.collections import collection
from aegis_replication._client.collections.expiries import Expiries
from aegis_replication.state_machine.commands import Swap

HOUR = 3_600
ABOUT_AN_HOUR = pytest.approx(HOUR, rel=0.1)


@dataclass
class Session:
    page: str


@pytest.fixture(params=[{}, {"shards": 3}], ids=["one group", "shards"])
async def db(request: pytest.FixtureRequest) -> AsyncIterator[aegis.Client]:
    async with aegis.open(**request.param) as database:
        yield database


@pytest.fixture(params=[[], [Index("page")]], ids=["plain", "indexed"])
async def sessions(db: aegis.Client, request: pytest.FixtureRequest) -> Any:
    return db.collection("s/", Session, indexes=request.param)


async def test_put_and_cas_keep_the_ttl_of_an_existing_key(db: aegis.Client, sessions: Any) -> None:
    await sessions.put("forever", Session("a"))
    for key in ("forever", "new"):
        await sessions.put(key, Session("a"), ttl=HOUR, keep_ttl=True)

    version = await sessions.put("new", Session("b"), ttl=9 * HOUR, keep_ttl=True)
    assert await sessions.cas("new", Session("x"), expect_version=version + 1, keep_ttl=True) == Swap(False, version)
    assert await sessions.cas("new", Session("c"), expect_version=version, keep_ttl=True)
    assert await sessions.cas("new", Session("d"), expect=Session("c"), keep_ttl=True)

    assert await sessions.get("new") == Session("d")
    assert [await db.ttl("s/new"), await db.ttl("s/forever")] == [ABOUT_AN_HOUR, math.inf]
    with pytest.raises(aegis.InvalidArgument, match="ttl = -1"):
        await sessions.put("new", Session("e"), ttl=-1, keep_ttl=True)
    with pytest.raises(aegis.InvalidArgument, match="expect"):
        await sessions.cas("new", Session("e"), keep_ttl=True)


async def test_a_transaction_keeps_stored_expiries_and_its_own(db: aegis.Client, sessions: Any) -> None:
    async with db.lease(ttl=60) as lease:
        await sessions.put("stored", Session("a"), ttl=HOUR)
        await sessions.put("leased", Session("a"), lease=lease)
        await sessions.put("leased", Session("a"), keep_ttl=True)

        async with db.transaction() as tx:
            await sessions.within(tx).put("own", Session("a"), ttl=HOUR)
            for key in ("stored", "own", "leased"):
                await sessions.within(tx).put(key, Session("b"), keep_ttl=True)
                assert await sessions.within(tx).cas(key, Session("c"), expect=Session("b"), keep_ttl=True)

    assert [await db.ttl(f"s/{key}") for key in ("stored", "own", "leased")] == [ABOUT_AN_HOUR, ABOUT_AN_HOUR, None]


async def test_a_key_that_a_transaction_has_deleted_gets_the_given_ttl(db: aegis.Client, sessions: Any) -> None:
    await sessions.put("ada", Session("a"), ttl=9 * HOUR)

    async with db.transaction() as tx:
        await sessions.within(tx).delete("ada")
        await sessions.within(tx).put("ada", Session("b"), ttl=HOUR, keep_ttl=True)

    assert await db.ttl("s/ada") == ABOUT_AN_HOUR


async def test_a_cas_that_removes_its_key_refuses_an_expiry(sessions: Any) -> None:
    version = await sessions.put("ada", Session("a"))

    for expiry in ({"ttl": HOUR}, {"lease": 7}):
        with pytest.raises(aegis.InvalidArgument, match="new=None removes the key"):
            await sessions.cas("ada", None, expect_version=version, **expiry)

    assert await sessions.get("ada") == Session("a")


async def test_a_write_that_keeps_the_ttl_stops_retrying_at_its_deadline(sessions: Any, monkeypatch: Any) -> None:
    read = Expiries.read

    async def read_then_fall_behind(*arguments: Any) -> Any:
        monkeypatch.setattr(Expiries, "read", read)
        found = await read(*arguments)
        await sessions.put("ada", Session("other"))
        monkeypatch.setattr(collection, "loop_time", lambda: math.inf)
        return found

    monkeypatch.setattr(Expiries, "read", read_then_fall_behind)

    with pytest.raises(aegis.Conflict, match="other writers kept changing"):
        await sessions.put("ada", Session("own"), keep_ttl=True)
    assert await sessions.get("ada") == Session("other")


async def test_a_ttl_that_changes_during_the_write_is_kept(db: aegis.Client, sessions: Any, monkeypatch: Any) -> None:
    await sessions.put("ada", Session("a"), ttl=9 * HOUR)
    read, pending = Expiries.read, [HOUR]

    async def read_then_touch(*arguments: Any) -> Any:
        found = await read(*arguments)
        if pending:
            await sessions.touch("ada", pending.pop())
        return found

    monkeypatch.setattr(Expiries, "read", read_then_touch)
    await sessions.put("ada", Session("b"), keep_ttl=True)

    assert (await sessions.get("ada"), await db.ttl("s/ada")) == (Session("b"), ABOUT_AN_HOUR)


def test_blocking_writes_keep_the_ttl() -> None:
    with sync.open() as db:
        sessions = db.collection("s/", Session, indexes=[Index("page")])
        sessions.build_indexes()
        sessions.put("ada", Session("a"), ttl=HOUR)

        sessions.put("ada", Session("b"), keep_ttl=True)
        with db.transaction() as tx:
            sessions.within(tx).put("ada", Session("c"), keep_ttl=True)

        assert (sessions.count(page="c"), db.ttl("s/ada")) == (1, ABOUT_AN_HOUR)
