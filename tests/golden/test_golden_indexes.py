"""Tests that the indexes of collections keep their layout, and that stored indexes stay usable."""

import json
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._client.collections.indexes import builds, maintenance, registry
from tests.support import variants

UNREGISTERED, REGISTERED = (json.loads(Path(__file__).with_name(f"indexes-{n}.json").read_text()) for n in (1, 2))
NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
ID, DAY = UUID(int=7), NOON.date()


@dataclass
class Record:
    name: str | None
    flag: bool = True
    count: int = -1200
    ratio: float = 0.25
    price: Decimal = Decimal("19.90")
    data: bytes = b"\0"
    id: UUID = ID
    day: date = DAY
    time: datetime = NOON


RECORDS = {"a": Record("Zürich"), "b": replace(Record(None), count=0, time=NOON.replace(tzinfo=None))}
BUILT = [aegis.Index("name", unique=True), aegis.Index("flag", "count", "ratio", "price", "data", "id", "day", "time")]
UNFINISHED = aegis.Index("count")


def collection(db: aegis.Client, *indexes: aegis.Index) -> aegis.Collection[Record]:
    return db.collection("r/", Record, indexes=indexes)


async def written(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Return all keys and values of two built indexes and an interrupted one."""

    def interrupt(step: Any) -> None:
        raise InterruptedError

    monkeypatch.setattr(builds, "token_bytes", bytes)
    monkeypatch.setattr(registry, "token_bytes", bytes)
    monkeypatch.setattr(maintenance, "STEP_RECORDS", 1)
    async with aegis.open() as db:
        await collection(db, *BUILT).put("a", RECORDS["a"])
        await collection(db, *BUILT).put("b", RECORDS["b"], ttl=1_000)
        await collection(db, *BUILT).build_indexes()
        with pytest.raises(InterruptedError):
            await collection(db, UNFINISHED).build_indexes(progress=interrupt)
        return {each.key.decode("latin-1"): each.value.decode("latin-1") async for each in db.scan()}


async def test_indexes_are_written_as_in_the_golden_file(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = await written(monkeypatch)
    defaults = [keys.pop(key) for key in [*keys] if key.endswith("\0defaults")]  # which the golden file predates

    assert keys == REGISTERED
    start = "4104143100,4102eafccecdff,410413fe323500,4104150131393900,0100ff00,"
    assert sorted(each.startswith(start) for each in defaults) == [False, True]  # an unfinished build has them too


async def test_defaults_and_claims_are_written_as_in_the_golden_file() -> None:
    @dataclass
    class Made:
        plan: str = "free"
        id: UUID = field(default_factory=uuid4)

    class Short(msgspec.Struct, omit_defaults=True):
        plan: str = "free"

    async with aegis.open() as db:
        await db.collection("made/", Made, indexes=[aegis.Index("plan", "id")]).build_indexes()
        await (checked := db.collection("checked/", Short, indexes=[aegis.Index("plan")])).build_indexes()
        await checked.put("a", Short())
        await db.collection("unchecked/", Short, indexes=[aegis.Index("plan")]).put("a", Short())
        stored = {each.key.decode(): each.value.decode() async for each in db.scan() if each.key.endswith(b"defaults")}

    assert stored == json.loads(Path(__file__).with_name("index-defaults-1.json").read_text())


@variants.quick("unregistered")
@pytest.mark.parametrize("golden", [UNREGISTERED, REGISTERED], ids=["unregistered", "registered"])
async def test_the_golden_indexes_serve_lookups_and_finish_their_build(golden: dict[str, str]) -> None:
    async with aegis.open() as db:
        batch = db.batch()  # an expiring entry has the version of its record
        for key, value in golden.items():
            batch.put(key.encode("latin-1"), value.encode("latin-1"))
        await batch.commit()
        records = collection(db, *BUILT, UNFINISHED)
        assert (await records.check_indexes()) == aegis.IndexReport(unbuilt=["count:int"])

        await records.build_indexes()

        assert [each.key for each in await records.find(count=aegis.Interval())] == ["a", "b"]
        assert {each.key: each.value for each in await records.find(flag=True)} == RECORDS
        assert await records.check_indexes() == aegis.IndexReport()
