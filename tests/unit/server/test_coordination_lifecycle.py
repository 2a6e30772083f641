"""Expiry, cursors and locks across a restart, a restore, gRPC and a fork."""

import asyncio
import subprocess
import sys
import time
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import free_ports

pytestmark = pytest.mark.usefixtures("small_segments")

FORKING = """
import os, sys
from aegis_replication import sync
with sync.open(listen=sys.argv[1]), sync.connect(sys.argv[1], timeout=60) as db, db.lock("job", ttl=600) as held:
    if os.fork():
        assert os.wait()[1] == 0
        db.batch().fence(held).put("k", "v").commit()
    else:
        assert not held.is_valid
"""


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_open_deletes_keys_that_expired_while_closed(
    shards: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with aegis.open(tmp_path, shards=shards) as db:
        await asyncio.gather(*(db.put(str(number), "", ttl=3600) for number in range(2500)))
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() + 7200 * 10**9)
    monkeypatch.setattr(time, "time", lambda: real() / 1e9 + 7200)

    async with aegis.open(tmp_path) as db:
        assert await db.count() == 0


async def test_restore_increases_fencing_tokens_and_invalidates_watch_cursors(tmp_path: Path) -> None:
    async with aegis.open(tmp_path / "a") as db, db.watch() as changes:
        await db.backup(tmp_path / "backup")
        async with db.lock("job") as before:
            pass

    await aegis.restore(tmp_path / "backup", tmp_path / "b", cluster="b")

    async with aegis.open(tmp_path / "b", cluster="b") as db, db.lock("job") as after:
        assert after.token > before.token
        with pytest.raises(aegis.Compacted):
            await anext(db.watch(since=changes.cursor))


@pytest.mark.long
@pytest.mark.linux
async def test_grpc_serves_over_a_thousand_concurrent_watches() -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with aegis.open(listen=address, transport="grpc"), aegis.connect(f"grpc://{address}", timeout=60) as db:
        watches = await asyncio.gather(*(db.watch().__aenter__() for _ in range(1100)))
        waiting = asyncio.gather(*map(anext, watches))

        async with db.lock("job", ttl=600) as held:
            assert {change.version for change in await waiting} == {held.token}


@pytest.mark.long
def test_forked_child_neither_holds_nor_releases_a_lock() -> None:
    assert subprocess.run([sys.executable, "-c", FORKING, f"127.0.0.1:{free_ports(1)[0]}"], check=False).returncode == 0
