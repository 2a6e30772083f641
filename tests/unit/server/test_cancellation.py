"""Starts, stops and calls that are cancelled at each await, or that overlap."""

import asyncio
import itertools
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from tests.support import variants
from tests.support.leaks import cancel_at, nothing_left

pytestmark = pytest.mark.usefixtures("small_segments")

KINDS = {
    "database": lambda path: aegis.open(path, listen="127.0.0.1:0", http="127.0.0.1:0"),
    "own thread": lambda path: aegis.open(path, listen="127.0.0.1:0", own_thread=True),
    "shards": lambda path: aegis.open(path, shards=2),
    "cluster": lambda path: aegis.LocalCluster(2, directory=path),
    "raft node": lambda path: aegis.RaftNode(aegis.RaftConfig(), path),
}


def close(opened: Any) -> Any:
    return opened.__aexit__(None, None, None)


@pytest.mark.long
@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_cancelled_start_leaks_nothing_and_can_be_retried(kind: str, repeats: bool, tmp_path: Path) -> None:
    opened = KINDS[kind](tmp_path)

    async with nothing_left():
        for position in itertools.count():
            starting = await cancel_at(position, opened.__aenter__(), repeats=repeats)
            if not starting.cancelled():
                break
        await close(starting.result())

    assert position > 0


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
async def test_cancelled_close_still_releases_the_directory(kind: str, tmp_path: Path) -> None:
    async with nothing_left():
        for position in itertools.count():
            opened = await KINDS[kind](tmp_path).__aenter__()
            if kind != "raft node":
                db = opened.client() if kind == "cluster" else opened
                assert await db.increment("n") == position + 1
            if not (await cancel_at(position, close(opened), repeats=True)).cancelled():
                break

    assert position > 0


@variants.quick("shards")
@pytest.mark.parametrize("kind", KINDS)
async def test_closing_during_the_start_stops_the_node(kind: str, tmp_path: Path) -> None:
    opened = KINDS[kind](tmp_path)

    async with nothing_left():
        await asyncio.gather(opened.__aenter__(), cancel_at(0, close(opened)), close(opened))


@variants.quick("True")
@pytest.mark.parametrize("own_thread", [False, True])
async def test_second_start_is_refused_and_leaves_the_node_running(own_thread: bool) -> None:
    db = aegis.open(own_thread=own_thread)

    _, second = await asyncio.gather(db.start(), db.start(), return_exceptions=True)

    assert isinstance(second, aegis.ConfigError)
    assert await db.increment("n") == 1
    await db.close()


@pytest.mark.long
async def test_start_waits_for_a_concurrent_stop(tmp_path: Path) -> None:
    async with nothing_left(), aegis.LocalCluster(1, directory=tmp_path) as cluster:
        await asyncio.gather(cluster.stop("n1"), cluster.start("n1"))

        assert await cluster.client().increment("n") == 1


async def test_cancelled_stop_still_wakes_wait_leader() -> None:
    async with aegis.RaftNode(aegis.RaftConfig(node_id=1, peers=[2, 3]), cluster="cancelled") as node:
        waiting = asyncio.create_task(node.wait_leader())

        await cancel_at(0, node.stop())

        with pytest.raises(aegis.Unavailable, match="isn't running"):
            await waiting


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_client_stays_usable_after_any_cancelled_call(shards: int | None, tmp_path: Path) -> None:
    files = (tmp_path / f"{number}.backup" for number in itertools.count())
    calls = [
        lambda db: db.put("a", "1", consistency="all"),
        lambda db: db.count(replica="any"),
        lambda db: db.batch().delete_prefix("b").commit(),
        lambda db: db.transact(lambda tx: tx.get_many([*"abcd"])),
        lambda db: db.crdt("visits", "PNCounter").increment(),
        lambda db: db.status(),
        lambda db: db.backup(next(files)),
    ]

    async with nothing_left(), aegis.open(listen="127.0.0.1:0", shards=shards) as node:
        await node.count(timeout=60)
        for call in calls:
            for position in itertools.count():
                async with aegis.connect(node.node.client_ports[1].address, timeout=60) as db:
                    task = await cancel_at(position, call(db))
                    await call(db)
                if not task.cancelled():
                    task.result()
                    break
