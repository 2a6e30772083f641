"""Tests of examples/replicated_sql.py on real nodes: kills, a lost disk, a backup, a lost majority, and users."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

import pytest

from aegis_replication import Client, PermissionDenied, Tls, connect
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cli import exit_codes
from aegis_replication.transport.certificates import Authority
from tests.process.copies import ORIGINAL
from tests.support.sql_example import OPTIONS, Execute
from tests.support.waiting import HUNG_SECONDS, group_of, start_all, until

pytestmark = pytest.mark.usefixtures("small_segments")

CREATE = Execute("create table numbers (number integer)")  # without a key, which would hide a repeated insert


def aegis(*words: str | Path) -> str:
    ran = ORIGINAL.run(*map(str, words), text=True, timeout=2 * HUNG_SECONDS)
    assert ran.returncode == exit_codes.OK, ran.stderr
    return ran.stdout


def client(cluster: LocalProcesses) -> Client:
    return connect(cluster.url, timeout=HUNG_SECONDS, tls=cluster.tls)


def insert(number: int) -> Execute:
    return Execute("insert into numbers values (?)", [number])


async def numbers_in(cluster: LocalProcesses) -> list[int]:
    async with client(cluster) as db:
        return [number for (number,) in (await db.query(Execute("select * from numbers order by 1")))["rows"]]


def start_with_short_log(cluster: LocalProcesses) -> None:
    for node in cluster.nodes.values():
        node.environment["AEGIS_RAFT__SNAPSHOT_THRESHOLD"] = "200"
    start_all(cluster)


def wait_compacted(cluster: LocalProcesses) -> None:
    """Wait until no node has the start of the log. A node keeps 1,000 entries before its snapshot."""
    for name in cluster.nodes:
        until(f"{name} compacts its log", lambda name=name: group_of(cluster, name)["snapshot_index"] > 1100)


def add_by_snapshot(cluster: LocalProcesses, name: str) -> None:
    """Add a node that needs a snapshot, and wait until it votes."""
    cluster.add(name).start()
    until(f"{name} votes", lambda: group_of(cluster, name)["membership"] == "voter")
    until(f"{name} logs it", lambda: "snapshot from" in cluster.nodes[name].log_path.read_text())


@asynccontextmanager
async def inserting(cluster: LocalProcesses) -> AsyncIterator[list[int]]:
    """Insert distinct numbers while the block runs. Yields the growing list of those that were acknowledged."""
    acknowledged: list[int] = []
    numbers, over = count(), asyncio.Event()

    async def write() -> None:
        while not over.is_set():
            await db.call(insert(number := next(numbers)))
            acknowledged.append(number)
            await asyncio.sleep(number % 8 / 1000)  # spreads the calls over more entries

    async with client(cluster) as db, asyncio.TaskGroup() as tasks:
        await db.call(CREATE)
        for _ in range(8):
            tasks.create_task(write())
        yield acknowledged
        over.set()


def longer_by(items: list[int], more: int) -> Callable[[], bool]:
    target = len(items) + more
    return lambda: len(items) >= target


async def test_each_acknowledged_row_exists_once_after_kills_a_lost_disk_and_a_restore(cluster_of, tmp_path):
    cluster, restored, backup = cluster_of(options=OPTIONS), cluster_of(options=OPTIONS, count=1), tmp_path / "backup"
    start_with_short_log(cluster)

    def disturb(acknowledged: list[int]) -> set[int]:
        """Return the numbers that were acknowledged before the backup."""
        for _ in range(3):
            until("rows are inserted", longer_by(acknowledged, 150))
            leader = cluster.nodes[cluster.wait_leader()]
            leader.kill()
            until("another leader inserts rows", longer_by(acknowledged, 50))
            leader.start()
            cluster.wait_answering(leader.node)
        wait_compacted(cluster)
        lost = cluster.nodes["n3"].directory
        cluster.forget("n3")
        shutil.rmtree(lost)
        remove = "node", "remove", "n3", "--endpoints", cluster.endpoints  # refused while another node lags
        until("n3 is removed", lambda: ORIGINAL.run(*remove, timeout=HUNG_SECONDS).returncode == exit_codes.OK)
        add_by_snapshot(cluster, "n4")
        before = set(acknowledged)
        aegis("backup", backup, "--endpoints", cluster.endpoints)
        return before

    async with inserting(cluster) as acknowledged:
        before_backup = await asyncio.to_thread(disturb, acknowledged)
    cluster.wait_caught_up()
    async with client(cluster) as db:
        await db.transfer_leader("n4")
    in_cluster = await numbers_in(cluster)
    cluster.kill_all()
    same_name = "--cluster", "tests", "--same-cluster"
    aegis("snapshot", "restore", backup, "--data", restored.nodes["n1"].directory, "--name", "n1", *same_name)
    start_all(restored)
    in_backup = await numbers_in(restored)

    assert in_cluster == sorted(acknowledged)
    assert len(in_backup) == len(set(in_backup))
    assert before_backup <= set(in_backup) <= set(acknowledged)


@pytest.mark.long
async def test_one_survivor_is_recovered_and_gives_its_rows_to_a_new_node(cluster_of):
    cluster = cluster_of(options=OPTIONS)
    start_with_short_log(cluster)
    async with inserting(cluster) as acknowledged:
        await asyncio.to_thread(wait_compacted, cluster)
    cluster.wait_caught_up()
    cluster.kill_all()
    cluster.forget("n1")
    cluster.forget("n3")

    aegis("cluster", "recover", cluster.nodes["n2"].directory, "--unsafe", "--yes")
    start_all(cluster)
    add_by_snapshot(cluster, "n4")
    async with client(cluster) as db:
        await db.transfer_leader("n4")

    assert await numbers_in(cluster) == sorted(acknowledged)


async def test_reader_may_query_but_not_call(cluster_of):
    cluster = cluster_of(options=OPTIONS, count=1, tls=True)
    start_all(cluster)
    authority = Authority(cluster.directory / "certs")
    reading, writing = (Tls(str(authority.issue("client", name).cert)) for name in ("reader", "writer"))
    as_admin = "--endpoints", cluster.endpoints, "--tls-cert", cluster.directory / "certs" / "admin.crt"
    for name, role in ("admin", "admin"), ("reader", "read"), ("writer", "write"):
        aegis("auth", "user", "add", name, "--role", role, *as_admin)

    async with connect(cluster.url, tls=writing) as writer, connect(cluster.url, tls=reading) as reader:
        await writer.call(CREATE)
        await writer.call(insert(1))
        with pytest.raises(PermissionDenied):
            await reader.call(insert(2))

        assert (await reader.query(Execute("select * from numbers")))["rows"] == [[1]]
