"""The README's database on real nodes under load, while each node in turn gets a damaged page."""

import asyncio
import re
import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import closing
from importlib import import_module
from pathlib import Path
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from tests.support.sqlite_damage import edit, is_intact, zero_page

HUNG_SECONDS = 120
CALLERS, HOT_NAMES, COLD_NAMES = 16, 500, 5_000
README = Path(__file__).parents[2] / "README.md"


def rows_in(path: Path) -> dict[str, int]:
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
        return dict(db.execute("select name, count from votes"))


async def until(is_true) -> None:
    async with asyncio.timeout(HUNG_SECONDS):
        while not await asyncio.to_thread(is_true):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def rows_in_backup(backup: Path, engine: type) -> dict[str, int]:
    """Restore a backup, and return the rows of its file, which must be intact."""
    directory = backup.with_suffix("")
    restore = [sys.executable, "-m", "aegis_replication", "restore", backup, "--data", directory]
    restore += ["--name", "n1", "--cluster", "restored"]
    await asyncio.to_thread(subprocess.run, restore, check=True, capture_output=True)
    async with aegis.open(directory, state_machine=engine, timeout=HUNG_SECONDS) as db:
        await db.export_sqlite(export := backup.with_suffix(".db"))
    assert is_intact(export)
    return rows_in(export)


@pytest.mark.long
@pytest.mark.linux
async def test_readme_database_keeps_every_vote_through_a_damaged_page_on_each_node(tmp_path, monkeypatch):
    source = re.search(r"```python[^\n]*\n(.*?class Votes.*?)```", README.read_text(encoding="utf-8"), re.DOTALL)[1]
    (tmp_path / "readme_votes.py").write_text(source)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    engine, acknowledged, random = import_module("readme_votes").Votes, Counter(), Random(170)
    is_voting, backups = True, []

    def file_of(name: str) -> Path:
        return cluster.nodes[name].directory / "machines/2/engine-state/engine.db"

    async def vote(name: str) -> None:
        await db.machine(engine).vote(name)
        acknowledged[name] += 1

    async def keep_voting() -> None:
        while is_voting:
            await vote(f"hot {random.randrange(HOT_NAMES)}")

    async def damage(name: str, *, is_running: bool) -> None:
        """Zero a page of the cold rows, which no vote meets. A follower is restarted, or its cache would hide that."""
        if is_running:
            await asyncio.to_thread(edit, file_of(name), "pragma wal_checkpoint(full)")  # so that the file has it
        else:
            assert await asyncio.to_thread(cluster.nodes[name].terminate) == 0
        zero_page(file_of(name), "votes", 0.3)
        if not is_running:
            cluster.nodes[name].start()

    with LocalProcesses(tmp_path / "cluster", options=["--state-machine", "readme_votes:Votes"]) as cluster:
        await asyncio.to_thread(cluster.start_and_wait)
        async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db, asyncio.TaskGroup() as load:
            admin = aegis.Cluster(db)
            await admin.set_policy(auto_rebalance=False)
            for first in range(0, COLD_NAMES, 500):
                await asyncio.gather(*(vote(f"cold {number}") for number in range(first, first + 500)))
            cluster.add("n4").start()
            await asyncio.to_thread(cluster.wait_answering, "n4")
            [shard] = (await admin.wait_at_rest(timeout=HUNG_SECONDS)).shards
            for _ in range(CALLERS):
                load.create_task(keep_voting())

            leader, follower, leaving = sorted(shard.voters, key=lambda name: name != shard.leader)
            for name in leaving, follower, leader:
                await damage(name, is_running=name == leader)
                backups.append((tmp_path / f"{name}.backup", acknowledged.copy()))
                moves = [admin.move(shard.id, leaving, "n4", timeout=HUNG_SECONDS)] if name == leader else []
                await asyncio.gather(db.backup(backups[-1][0]), *moves)
                kept = cluster.nodes[name].directory / "machines/outvoted/outvoted-2-first/engine.db"
                await until(kept.exists)
                assert not is_intact(kept)
                voters = (await admin.wait_at_rest(timeout=HUNG_SECONDS)).shards[0].voters
            is_voting = False
        await asyncio.to_thread(cluster.wait_caught_up)
        assert set(cluster.stop().values()) == {0}

        assert {*voters} == {leader, follower, "n4"}
        for name in voters:
            assert is_intact(file_of(name))
            assert rows_in(file_of(name)) == acknowledged
    for backup, before in backups:
        assert before <= Counter(await rows_in_backup(backup, engine)) <= acknowledged
    print(f"{acknowledged.total()} votes in {len(acknowledged)} rows, equal on {sorted(voters)}")
