"""The forms that the client's ranges, scans, ttls and addresses accept."""

from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.rpc.endpoints import joined_addresses
from aegis_replication._client.spans import at_most, scan_pages, scan_query
from aegis_replication.state_machine.commands import Range
from tests.support import variants

KEYS = [b"b/%d" % number for number in range(6)]


@pytest.fixture(params=[{}, {"shards": 2}], ids=["one group", "shards"])
async def db(request: pytest.FixtureRequest) -> AsyncIterator[aegis.Client]:
    async with aegis.open(**request.param) as database:
        for key in (b"a", *KEYS, b"c"):
            await database.put(key, "1")
        yield database


@pytest.mark.long
async def test_scans_take_a_page_size_a_bound_and_a_prefix_with_a_range(db: aegis.Client) -> None:
    async with db.snapshot() as view, db.transaction() as tx:
        for source in (db, view, tx):
            for options, expected in [
                ({"limit": 2}, KEYS),
                ({"page_size": 2}, KEYS),
                ({"page_size": 2, "max_items": 3, "reverse": True}, KEYS[:2:-1]),
                ({"max_items": 0}, []),
                ({"start": "b/4", "end": "z"}, KEYS[4:]),
                ({"start": "", "end": "b/2"}, KEYS[:2]),
                ({"start": "c"}, []),
            ]:
                assert [item.key async for item in source.scan(prefix="b/", **options)] == expected
            assert [item.key for item in await source.list(prefix="b/", start="b/4")] == KEYS[4:]
            assert await source.list(prefix="none/")
            for options in ({"page_size": 0}, {"max_items": -1}, {"max_items": True}, {"limit": 1, "page_size": 1}):
                with pytest.raises(aegis.InvalidArgument, match=next(iter(options))):
                    await anext(source.scan(**options))


async def test_a_bounded_scan_reads_only_the_items_that_it_returns() -> None:
    limits = []

    async def read(query: Range) -> aegis.Page:
        limits.append(query.limit)
        return aegis.Page((aegis.KeyValue(b"a", b"", 1),) * query.limit, b"b")

    items = [item async for item in at_most(3, scan_pages(scan_query((b"", None), False, None, 3, None), read))]

    assert (len(items), limits) == (3, [3])


@variants.quick("shards")
async def test_no_deletion_accepts_an_empty_prefix(db: aegis.Client) -> None:
    assert await db.delete_range(prefix="b/", start="c") == 0
    assert await db.delete_range(prefix="b/", start="b/4") == 2

    async with db.transaction() as tx:
        for delete_range in (db.delete_range, tx.delete_range):
            for bounds in ({"prefix": ""}, {"prefix": b""}, {"prefix": "", "end": "z"}):
                with pytest.raises(aegis.InvalidArgument, match=r"prefix is empty.*start=''"):
                    await delete_range(**bounds)
    with pytest.raises(aegis.InvalidArgument, match="prefix is empty"):
        db.batch().delete_prefix("")

    assert await db.delete_range(start="") == 6


@variants.quick("shards")
async def test_a_watch_continues_after_get_has_timed_out(db: aegis.Client) -> None:
    async with db.watch(prefix="b/") as changes:
        assert await changes.get(timeout=0.01) is None
        await db.put("b/new", "1")
        assert (await changes.get(timeout=60)).key == b"b/new"

    with pytest.raises(aegis.Unavailable, match="closed"):
        await changes.get(timeout=60)


def test_a_ttl_may_be_a_timedelta() -> None:
    hour = timedelta(hours=1)
    with sync.open() as db, db.lease(hour) as lease, db.lock("lock", ttl=hour), db.election("e").campaign("", ttl=hour):
        db.put("put", "1", ttl=hour)
        db.cas("cas", "1", expect_version=0, ttl=hour)
        db.put("leased", "1", lease=lease)
        db.put("touched", "1")
        db.touch("touched", hour)
        db.batch().put("batch", "1", ttl=hour).commit()
        db.transact(lambda tx: tx.put("tx", "1", ttl=hour))

        assert all(60 < db.ttl(key) <= 3600 for key in ("put", "cas", "leased", "touched", "batch", "tx"))
        with pytest.raises(aegis.InvalidArgument, match="ttl = "):
            db.put("put", "1", ttl=-hour)


def test_connect_takes_a_list_or_the_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AEGIS_ENDPOINTS", "n3:1")

    with sync.connect(["n1", "aegis://n2:1"]) as listed, sync.connect() as default:  # neither makes a call
        assert tuple(listed._inner._exchange.endpoints) == ("n1:7480", "n2:1")
        assert tuple(default._inner._exchange.endpoints) == ("n3:1",)
    assert joined_addresses(("grpc://n1:1", "n2:1")) == "grpc://n1:1,n2:1"


def test_error_for_mixed_schemes_quotes_the_addresses_as_given() -> None:
    with pytest.raises(aegis.InvalidArgument, match=r"\['grpc://a', 'aegis://b'\] have different schemes"):
        joined_addresses(["grpc://a", "aegis://b"])


@pytest.mark.parametrize(
    ("addresses", "message"),
    [(None, "set AEGIS_ENDPOINTS"), ([], "0 nodes"), ([1], "give text"), (["grpc://a", "aegis://b"], "schemes")],
)
def test_connect_refuses_unusable_addresses(addresses: Any, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AEGIS_ENDPOINTS", raising=False)

    with pytest.raises(aegis.InvalidArgument, match=message):
        aegis.connect(addresses)
