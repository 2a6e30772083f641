"""Tests the writes of a collection that keep a record's ttl or lease."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextvars import Context
from dataclasses import dataclass
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import Index, sync
from aegis_replication._client.collections import expiries
from aegis_replication.state_machine.commands import Swap
from aegis_replication.state_machine.coordination import Select
from tests.support import variants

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


@pytest.mark.long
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


@pytest.mark.long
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


@pytest.mark.long
async def test_a_key_that_a_transaction_has_deleted_gets_the_given_ttl(db: aegis.Client, sessions: Any) -> None:
    await sessions.put("ada", Session("a"), ttl=9 * HOUR)

    async with db.transaction() as tx:
        await sessions.within(tx).delete("ada")
        await sessions.within(tx).put("ada", Session("b"), ttl=HOUR, keep_ttl=True)

    assert await db.ttl("s/ada") == ABOUT_AN_HOUR


@variants.quick("plain-shards", "indexed-one group")
async def test_a_cas_that_removes_its_key_refuses_an_expiry(sessions: Any) -> None:
    version = await sessions.put("ada", Session("a"))

    for expiry in ({"ttl": HOUR}, {"lease": 7}):
        with pytest.raises(aegis.InvalidArgument, match="new=None removes the key"):
            await sessions.cas("ada", None, expect_version=version, **expiry)

    assert await sessions.get("ada") == Session("a")


async def deadline_of(db: aegis.Client, key: bytes) -> int:
    topology = await db._topology("test")
    span = key, key + b"\0"
    pages = await topology.each(lambda shard: topology.ask(shard, Select(*span)), span)
    return next(item.expires_ms for page in pages.values() for _, item in page.items)


@pytest.mark.long
async def test_writes_keep_the_deadline_exactly(db: aegis.Client, sessions: Any, monkeypatch: Any) -> None:
    async def twice(tx: aegis.Transaction) -> None:
        await sessions.within(tx).put("ada", Session("d"), keep_ttl=True)
        await sessions.within(tx).cas("ada", Session("e"), expect=Session("d"), keep_ttl=True)

    await sessions.put("ada", Session("a"), ttl=HOUR)
    before, expiry = await deadline_of(db, b"s/ada"), expiries._expiry
    monkeypatch.setattr(expiries, "_expiry", lambda lease, ttl_ms, is_kept: expiry(lease, ttl_ms + 50, is_kept))

    version = await sessions.put("ada", Session("b"), keep_ttl=True)
    assert await sessions.cas("ada", Session("c"), expect_version=version, keep_ttl=True)
    await db.transact(twice)

    assert (await sessions.get("ada"), await deadline_of(db, b"s/ada")) == (Session("e"), before)


@pytest.mark.long
async def test_a_put_that_keeps_the_ttl_is_one_request(db: aegis.Client, monkeypatch: Any) -> None:
    counters = db.collection("c/", int)
    await counters.put("ada", 0, ttl=HOUR, keep_ttl=True)
    for name in ("read", "get_many", "topology"):
        monkeypatch.setattr(db._dispatcher, name, None)

    assert await counters.put("ada", 1, ttl=HOUR, keep_ttl=True)


@pytest.mark.long
async def test_put_with_keep_ttl_alone_refuses_an_absent_record(db: aegis.Client, sessions: Any) -> None:
    with pytest.raises(aegis.InvalidArgument, match="no ttl to keep"):
        await sessions.put("ada", Session("a"), keep_ttl=True)
    async with db.transaction() as tx:
        with pytest.raises(aegis.InvalidArgument, match="no ttl to keep"):
            await sessions.within(tx).put("ada", Session("a"), keep_ttl=True)

    assert await sessions.get("ada") is None


@pytest.mark.long
@pytest.mark.parametrize("ttl", [None, HOUR])
async def test_record_that_is_deleted_during_a_put_with_keep_ttl_stays_absent(
    db: aegis.Client, monkeypatch: Any, ttl: float | None
) -> None:
    async def read_and_remove(*arguments: Any) -> Any:
        found = await read(*arguments)
        if found[0]:
            await counters.delete("ada")
        return found

    counters, read = db.collection("c/", int), expiries.read_expiry
    await counters.put("ada", 0, ttl=ttl)
    monkeypatch.setattr(expiries, "read_expiry", read_and_remove)

    with pytest.raises(aegis.InvalidArgument, match="no ttl to keep"):
        await counters.put("ada", 1, keep_ttl=True)

    assert await counters.get("ada") is None


@pytest.mark.long
async def test_a_ttl_that_changes_during_a_transaction_is_kept(db: aegis.Client, sessions: Any) -> None:
    async def update(tx: aegis.Transaction) -> None:
        await sessions.within(tx).put("ada", Session("b"), keep_ttl=True)
        if pending:
            await asyncio.create_task(sessions.touch("ada", pending.pop()), context=Context())

    pending = [HOUR]
    await sessions.put("ada", Session("a"), ttl=9 * HOUR)

    await db.transact(update)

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


@pytest.mark.long
async def test_an_ended_lease_that_is_only_the_fallback_is_ignored(db: aegis.Client, sessions: Any) -> None:
    async with db.lease(ttl=60) as lease:
        await sessions.put("ada", Session("a"), ttl=HOUR)

    await sessions.put("ada", Session("b"), lease=lease, keep_ttl=True)

    assert await db.ttl("s/ada") == ABOUT_AN_HOUR


def test_blocking_updates_keep_the_ttl() -> None:
    with sync.open() as db:
        sessions = db.collection("s/", Session)
        indexed = db.collection("s/", Session, indexes=[Index("page")])
        version = sessions.put("a", Session("a"), ttl=HOUR)

        assert sessions.update("a", set={"page": "b"}) == version + 1
        assert sessions.update("absent", set={"page": "b"}) == 0
        assert db.transact(lambda tx: sessions.within(tx).update("a", set={"page": "c"})) is True
        assert indexed.update("a", set={"page": "d"}) > version

        assert (sessions.get("a"), db.ttl("s/a")) == (Session("d"), ABOUT_AN_HOUR)
