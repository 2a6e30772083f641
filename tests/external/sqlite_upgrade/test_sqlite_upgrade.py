"""A rolling upgrade between two real versions of SQLite, under writes, leaves the acknowledged rows on all replicas."""

import asyncio
import os
import subprocess
import sys
import time
from itertools import count
from pathlib import Path
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.shard.catalog import Sharding
from tests.external.sqlite_upgrade import prices
from tests.external.sqlite_upgrade.prices import Price
from tests.support.sqlite_clusters import tables_in
from tests.support.waiting import HUNG_SECONDS

# The Makefile installs both.
OLDER, NEWER = (
    {"LD_PRELOAD": str(Path(__file__).parents[3] / f"build/{name}/lib/libsqlite3.so")}
    for name in ("old-sqlite", "sqlite")
)
WRITERS, WRITES_PER_STEP = 4, 12


def computed_with(environment):
    select = "sqlite3.connect('').execute('select round(2.675, 2), cast(2.675 / 3 as text)').fetchone()"
    program = [sys.executable, "-c", f"import sqlite3; print({select})"]
    return subprocess.check_output(program, env=os.environ | environment, text=True)


def restart_upgraded(cluster, name, *, is_killed):
    """Restart a node with the newer SQLite, and wait until it has applied what was committed by then."""
    node = cluster.nodes[name]
    node.kill() if is_killed else node.terminate()
    node.environment |= NEWER
    node.start()
    deadline, ends = time.monotonic() + HUNG_SECONDS, {}
    while True:
        assert time.monotonic() < deadline, node.log_tail(20)
        groups = report.groups if (report := cluster.reports([name]).get(name)) else {}
        if groups and all(each.leader for each in groups.values()):
            ends = ends or {group: each.last_index for group, each in groups.items()}
            if all(each.applied_index >= ends.get(group, 0) for group, each in groups.items()):
                return
        time.sleep(0.05)


async def upgrade_under_writes(cluster, random, *, is_killed):
    """Return the rows that were acknowledged."""
    rows, numbers, done = [], count(), asyncio.Event()

    async def write():
        while not done.is_set():
            number = next(numbers)
            rows.append(await db.call(Price(str(number), number / 100 + 0.005)))
            await asyncio.sleep(0.02)

    async def let_write():
        enough = len(rows) + WRITES_PER_STEP
        while len(rows) < enough:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db, asyncio.TaskGroup() as writers:
        for _ in range(WRITERS):
            writers.create_task(write())
        names = random.sample([*cluster.nodes], len(cluster.nodes))
        if random.random() < 0.5:  # the hardest order
            names.sort(key=cluster.wait_leader().__eq__)
        for name in names:
            await let_write()
            await asyncio.to_thread(restart_upgraded, cluster, name, is_killed=is_killed)
        await let_write()
        done.set()
    return rows


@pytest.mark.parametrize(
    "seed", [0, 3, *(pytest.param(each, marks=pytest.mark.extended) for each in (1, 2, *range(4, 20)))]
)
def test_all_replicas_have_the_acknowledged_rows_after_an_upgrade_and_a_join(seed, tmp_path, request):
    if computed_with(OLDER) == computed_with(NEWER):
        pytest.skip("both versions of SQLite compute the same values: this Python must load SQLite as a library")
    is_killed, sharding = seed % 2 == 1, Sharding(shard_count=4) if seed % 5 == 0 else None
    engine = f"{prices.__name__}:{'ShardedPrices' if sharding else 'Prices'}"
    cluster = LocalProcesses(tmp_path, options=("--state-machine", engine), sharding=sharding, environment=OLDER)
    request.addfinalizer(cluster.kill_all)
    cluster.start_and_wait()

    rows = asyncio.run(upgrade_under_writes(cluster, Random(seed), is_killed=is_killed))
    joining = cluster.add("n4")
    joining.environment |= NEWER
    joining.start()
    cluster.wait_answering("n4")
    # The placements say which files to read: a replica that has moved away is deleted only some time after the move.
    holders = {row.id: row.voters for row in cluster.wait_at_rest().shards} if sharding else {1: [*cluster.nodes]}
    cluster.wait_caught_up()
    for node in cluster.nodes.values():
        node.terminate()

    assert any("n4" in names for names in holders.values())
    stored = []
    for group, names in holders.items():
        first, *others = (tables_in(tmp_path / name / f"machines/{group}/engine-state/engine.db") for name in names)
        assert others == [first] * len(others)
        stored += first["prices"]
    assert sorted(stored) == sorted(rows)
    assert any("write other rows here" in node.log_path.read_text() for node in cluster.nodes.values())
