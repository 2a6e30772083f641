"""SQLiteEngine loses nothing when its nodes are killed, its power fails, or its volume is full."""

import asyncio
import re
import shutil
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication.shard.catalog import Sharding
from tests.support import sqlite_notes
from tests.support.sqlite_notes import Erase, Notes, Write, names_in
from tests.support.waiting import HUNG_SECONDS

FLUSHING = """
import os, pathlib, sys
from tests.support.sqlite_notes import Notes

(engine := Notes()).open(pathlib.Path(sys.argv[1]))
for number in range(2):
    engine.begin()
    engine.save_metadata({b"key": b"MARK%d" % number})
    engine.commit()
    engine.flush()
    os.write(1, b"flushed")
os._exit(0)
"""


@pytest.mark.long
@pytest.mark.usefixtures("small_segments")
async def test_each_command_is_applied_once_through_kills(cluster_of):
    options = "--state-machine", f"{sqlite_notes.__name__}:ShardedNotes"
    cluster = cluster_of(options=options, sharding=Sharding(shard_count=4))
    numbers, written, progress, stop = count(), [], asyncio.Event(), asyncio.Event()

    async def write():
        while not stop.is_set():
            await db.call(Write(name := str(next(numbers)), 1000))
            written.append(name)
            progress.set()

    async def more_writes():
        wanted = len(written) + 100
        while len(written) < wanted:
            progress.clear()
            await progress.wait()

    cluster.start()
    async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(16):
                tasks.create_task(write())
            for victims in ["n1"], ["n1", "n2", "n3"]:
                await more_writes()
                for name in victims:
                    cluster.nodes[name].kill()
                cluster.start()
            await more_writes()
            stop.set()

        assert await names_in(db) == sorted(written)


def test_flush_returns_after_the_commits_in_the_wal_are_flushed(tmp_path):
    strace = ["strace", "-y", "-s", "5000", "-e", "trace=write,pwrite64,fsync,fdatasync"]
    if not shutil.which("strace") or subprocess.run([*strace, "true"], capture_output=True, check=False).returncode:
        pytest.skip("strace can't trace here")

    words = [*strace, sys.executable, "-c", FLUSHING, tmp_path]
    calls = subprocess.run(words, capture_output=True, text=True, check=True, cwd=Path(__file__).parents[2]).stderr

    *flushes, _ = calls.split('"flushed"')
    assert len(flushes) == 2
    for number, before in enumerate(flushes):
        assert re.search(rf"-wal>, [^\n]*MARK{number}.*sync\(\d+<[^>]*-wal>\) += 0", before, re.DOTALL)


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 16])
async def test_a_full_node_refuses_rows_until_some_are_deleted(shards, volume):
    names = []
    engine = sqlite_notes.ShardedNotes if shards else Notes
    async with aegis.open(volume / "data", state_machine=engine, shards=shards, timeout=HUNG_SECONDS) as db:
        with pytest.raises(aegis.DiskFull):  # noqa: PT012
            for name in map(str, range(2000)):
                await db.call(Write(name, 100_000), timeout=3)
                names.append(name)

        assert await names_in(db) == sorted(names)
        kept = min(len(names) // 2, 200)  # a fast machine writes beyond the limit between two measurements of the room
        while len(names) > kept:
            await db.call(Erase(names.pop()))

        for name in map("again {}".format, range(len(names) // 2)):
            await db.call(Write(name, 100_000), timeout=10)
            names.append(name)
        assert await names_in(db) == sorted(names)
