"""What lookups read: large records in parts, and stale entries and large counts without a write."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

import aegis_replication as aegis
from aegis_replication import Index
from aegis_replication._client.collections.indexes import cleanup, joins, lookups, records
from aegis_replication._client.collections.indexes.values import encode_value
from aegis_replication._client.transactions.attempt import Attempt
from aegis_replication._keys import reading
from aegis_replication._keys.indexes import lookups as _lookups
from aegis_replication.state_machine.commands import GetMany
from tests.support import variants

REPLY_BYTES = 50_000  # instead of 1 MiB
LARGE = "x" * 20_000  # three of these fill a reply
COUNT = 30


@dataclass
class Note:
    title: str
    owner: str = "ada"
    rank: int = 0
    text: str = ""


@pytest.fixture(params=[{}, {"shards": 2}], ids=["one group", "shards"])
async def db(request: pytest.FixtureRequest) -> AsyncIterator[aegis.Client]:
    async with aegis.open(**request.param) as database:
        yield database


one_group = pytest.mark.parametrize("db", [{}], indirect=True, ids=["one group"])
shards = pytest.mark.parametrize("db", [{"shards": 2}], indirect=True, ids=["shards"])


@pytest.fixture
async def notes(db: aegis.Client, monkeypatch: pytest.MonkeyPatch) -> Any:
    for module in (reading, _lookups, joins, lookups):
        monkeypatch.setattr(module, "REPLY_BYTES_MAX", REPLY_BYTES)
    monkeypatch.setattr(cleanup, "_start", lambda *_: None)  # stale entries stay
    notes = db.collection("notes/", Note, key=int, indexes=[Index("title", unique=True), Index("owner", "rank")])
    await notes.build_indexes()
    return notes


@pytest.fixture
def fetched(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of large records in each reply."""
    counts = list[int]()

    def counting(decode: Any, body: bytes) -> Any:
        counts.append(body.count(LARGE.encode()))
        return decode(body)

    for kind in (GetMany, _lookups.Join, _lookups.GetIfUnchanged):
        monkeypatch.setattr(kind, "decode_result", staticmethod(partial(counting, kind.decode_result)))
    return counts


async def fill(notes: Any, text: str = "") -> list[int]:
    await asyncio.gather(*[notes.put(key, Note(f"t{key}", rank=key, text=text)) for key in range(COUNT)])
    return [*range(COUNT)]


def fill_disk(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*arguments: Any, **options: Any) -> None:
        raise aegis.DiskFull("the disk is full")

    monkeypatch.setattr(db._dispatcher, "write", refuse)


def before_read(monkeypatch: pytest.MonkeyPatch, number: int, change: Callable[[], Awaitable[Any]]) -> None:
    """Run `change` before the general path's `get_many` of this number, counted from 0."""
    get_many, numbers = lookups.LookupReads.get_many, iter(range(1_000))

    async def delayed(live: Any, keys: Any) -> Any:
        if next(numbers) == number:
            await change()
        return await get_many(live, keys)

    monkeypatch.setattr(lookups.LookupReads, "get_many", delayed)
    monkeypatch.setattr(lookups, "read_joined", AsyncMock(return_value=None))


# --- large records ---


@pytest.mark.long
@pytest.mark.parametrize("scope", [None, "snapshot", "transaction"])
async def test_pages_of_large_records_end_at_a_size(db: Any, notes: Any, fetched: list[int], scope: str | None) -> None:
    keys = await fill(notes, LARGE)

    async with AsyncExitStack() as stack:
        source = notes.within(await stack.enter_async_context(getattr(db, scope)())) if scope else notes
        fetched.clear()
        page = await source.find(owner="ada")

        assert 3 <= len(page) <= sum(fetched) <= 12
        assert page.cursor
        assert [each.key async for each in source.scan(owner="ada")] == keys
        assert [each.key async for each in source.scan(owner="ada", reverse=True)] == keys[::-1]
        assert await source.count(owner="ada") == COUNT


@pytest.mark.long
@one_group
async def test_a_count_holds_one_reply_of_records_at_a_time(notes: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    async def measured(live: Any, keys: Any) -> Any:
        sizes.append(len(found := await get_many(live, keys)))
        return found

    await fill(notes, LARGE)
    get_many, sizes = lookups.LookupReads.get_many, list[int]()
    monkeypatch.setattr(lookups.LookupReads, "get_many", measured)
    monkeypatch.setattr(lookups, "read_joined", AsyncMock(return_value=None))

    assert await notes.count(owner="ada") == COUNT
    assert max(sizes) <= records.FEW_KEYS


@one_group
async def test_a_count_of_several_pages_reads_each_record_once(notes: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    await fill(notes)
    monkeypatch.setattr(lookups, "KEYS_PER_REPLY_MAX", 10)
    monkeypatch.setattr(lookups, "read_joined", AsyncMock(return_value=None))

    with patch.object(lookups._Tally, "add", autospec=True, side_effect=lookups._Tally.add) as add:
        assert await notes.count(owner="ada") == COUNT

    assert sum(len(call.args[1]) for call in add.call_args_list) == COUNT


@variants.quick("shards")
async def test_a_transaction_validates_the_large_records_that_it_does_not_keep(db: Any, notes: Any) -> None:
    await fill(notes, LARGE)
    view = notes.within(tx := db.transaction())
    await view.put(1, Note("t1", "bob"))

    assert await view.count(owner="ada") == COUNT - 1
    assert notes.key(0) not in tx._attempt.read
    await notes.put(0, Note("t0", text="changed, with the same entries"))

    with pytest.raises(aegis.Conflict):
        await tx.commit()


@pytest.mark.long
@one_group
async def test_a_transaction_skips_a_stale_entry_among_many_records(db: Any, notes: Any) -> None:
    await fill(notes)
    await db.delete(notes.key(COUNT - 1))

    async with db.transaction() as tx:
        assert await notes.within(tx).count(owner="ada") == COUNT - 1


@one_group
async def test_a_snapshot_of_only_the_index_serves_no_lookup(db: Any, notes: Any) -> None:
    await fill(notes)

    async with db.snapshot(prefix="__aegis__/") as view:
        with pytest.raises(aegis.InvalidArgument, match="outside this snapshot"):
            await notes.within(view).find(owner="ada")


# --- writes ---


@one_group
async def test_stale_entries_and_counts_in_steps_need_no_write(db: Any, notes: Any, monkeypatch: Any) -> None:
    keys = await fill(notes)
    await db.delete_range(start=notes.key(0), end=notes.key(12))
    monkeypatch.setattr(lookups, "STEP_ENTRIES", 10)
    fill_disk(db, monkeypatch)

    assert await notes.find_one(title="t0") is None
    assert await notes.find_one(owner="ada", rank=0) is None
    assert (await notes.find_one(owner="ada")).key == 12
    assert [each.key async for each in notes.scan(owner="ada", page_size=5)] == keys[12:]
    assert await notes.count(owner="ada") == COUNT - 12


@pytest.mark.long
@shards
async def test_a_lookup_that_needs_a_write_says_so_on_a_full_disk(db: Any, notes: Any, monkeypatch: Any) -> None:
    await fill(notes)
    await db.delete(notes.key(0))
    fill_disk(db, monkeypatch)

    assert await notes.find_one(title="t0") is None
    assert await notes.count(owner="ada", rank=1) == 1
    with pytest.raises(aegis.DiskFull, match=r"the disk is full.*this lookup needs a write"):
        await notes.find(owner="ada")


@pytest.mark.long
@one_group
async def test_a_record_that_moves_behind_stale_entries_is_found(db: Any, notes: Any, monkeypatch: Any) -> None:
    await fill(notes)
    await db.delete_range(start=notes.key(0), end=notes.key(COUNT - 1))
    await notes.find(owner="bob")
    before_read(monkeypatch, 0, lambda: notes.put(COUNT - 1, Note("moved", rank=-1)))

    assert (await notes.find_one(owner="ada")).value.title == "moved"


@one_group
async def test_a_failed_cas_reads_without_a_commit(notes: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    version = await notes.put(1, Note("old"))
    monkeypatch.setattr(Attempt, "_submit", submit := AsyncMock())

    swap = await notes.cas(1, Note("new"), expect_version=version + 1)

    assert (swap.succeeded, swap.version, submit.call_count) == (False, version, 0)


@one_group
async def test_a_record_that_moves_to_its_stale_entry_is_counted_once(db: Any, notes: Any, monkeypatch: Any) -> None:
    await notes.put(0, Note("a", rank=2))
    await db.delete(notes.key(0))
    await notes.put(0, Note("a", rank=1))
    await notes.find(owner="bob")
    monkeypatch.setattr(lookups, "STEP_ENTRIES", 1)
    before_read(monkeypatch, 1, lambda: notes.put(0, Note("a", rank=2)))

    assert await notes.count(owner="ada") == 1


# --- short paths ---


def test_an_int_has_the_encoding_of_the_equal_decimal() -> None:
    for number in [10**exponent + offset for exponent in range(23) for offset in (-1, 0, 20)]:
        assert encode_value(number) == encode_value(Decimal(number)), number
