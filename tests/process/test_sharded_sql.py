"""Tests of examples/sharded_sql.py on real nodes: a cluster that grows, loses a node and shrinks under load."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import pytest

from aegis_replication import InvalidCommand, connect
from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess
from aegis_replication.cli import exit_codes
from aegis_replication.shard.catalog import Sharding
from tests.process.copies import ORIGINAL
from tests.support.sql_example import SHARDED_OPTIONS, sharded
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = pytest.mark.usefixtures("small_segments")

Execute, ForTenant = sharded.Execute, sharded.ForTenant
CREATE = Execute("create table numbers (number integer)")  # without a key, which would hide a repeated insert
SELECT = Execute("select number from numbers order by 1")
WRITERS = 8


def aegis(cluster: LocalProcesses, *words: str) -> str:
    where = "--endpoints", cluster.endpoints, "--timeout", str(HUNG_SECONDS)
    ran = ORIGINAL.run(*words, *where, text=True, timeout=2 * HUNG_SECONDS)
    assert ran.returncode == exit_codes.OK, ran.stderr
    return ran.stdout


def tenant_of(number: int) -> str:
    return f"tenant {number % 64}"


def replica_directories(node: NodeProcess) -> set[str]:
    return {path.name for path in (node.directory / "machines").iterdir()} - {"kind"}


@asynccontextmanager
async def inserting(cluster: LocalProcesses) -> AsyncIterator[list[int]]:
    """Insert distinct numbers while the block runs. Yields the growing list of those that were acknowledged."""
    acknowledged: list[int] = []
    numbers, over = count(), asyncio.Event()

    async def write() -> None:
        async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
            while not over.is_set():
                tenant = tenant_of(number := next(numbers))
                await db.call(ForTenant(tenant, Execute("insert into numbers values (?)", [number])), key=tenant)
                acknowledged.append(number)
                await asyncio.sleep(0.005)  # leaves the CPU to the nodes

    async with asyncio.TaskGroup() as tasks:
        for _ in range(WRITERS):
            tasks.create_task(write())
        yield acknowledged
        over.set()


@pytest.mark.long
async def test_each_acknowledged_row_exists_once_after_growth_a_lost_node_and_a_decommission(cluster_of):
    cluster = cluster_of(options=SHARDED_OPTIONS, sharding=Sharding(shard_count=4))
    for node in cluster.nodes.values():
        node.environment["AEGIS_RAFT__SNAPSHOT_THRESHOLD"] = "200"
    cluster.start_and_wait()
    retired = cluster.nodes["n1"]
    async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
        shards = await db.shard_map()
        for shard in shards:
            await db.call(CREATE, shard=shard.id)

    def wait_rows() -> None:
        target = len(acknowledged) + 100
        until("rows are inserted", lambda: len(acknowledged) >= target)

    def wait_compacted(shard: int) -> None:
        """Wait until a new replica needs a snapshot. A node keeps 1,000 entries before its own."""
        until(
            f"shard {shard} compacts its log",
            lambda: all(
                report.replicas[shard].snapshot_index > 1100
                for report in cluster.reports().values()
                if shard in report.replicas
            ),
        )

    def disturb() -> list[int]:
        """Return the numbers of replicas on the five nodes."""
        wait_rows()
        for name in "n4", "n5":
            cluster.add(name).start()
        grown = cluster.wait_at_rest()
        cluster.forget("n2")
        wait_rows()
        for shard in shards:
            wait_compacted(shard.id)
        cluster.add("n6").start()
        aegis(cluster, "node", "decommission", "n2", "--within", str(HUNG_SECONDS))
        cluster.wait_at_rest()
        aegis(cluster, "node", "drain", "n1", "--within", str(HUNG_SECONDS))
        wait_rows()
        aegis(cluster, "node", "decommission", "n1", "--within", str(HUNG_SECONDS))
        until("n1 deletes its replicas", lambda: not replica_directories(retired))
        cluster.forget("n1")
        wait_rows()
        return sorted(row.replicas for row in grown.nodes)

    async with inserting(cluster) as acknowledged:
        replicas_on_five = await asyncio.to_thread(disturb)
    overview = cluster.wait_at_rest()
    async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
        stored = {
            shard.id: [number for (number,) in (await db.query(SELECT, shard=shard.id))["rows"]] for shard in shards
        }

    for shard, numbers in stored.items():
        assert numbers == sorted(n for n in acknowledged if shards.shard_for_key(tenant_of(n).encode()).id == shard)
    assert replicas_on_five == [2, 2, 2, 3, 3]
    assert {row.node: (row.replicas, row.leaders) for row in overview.nodes} == dict.fromkeys(cluster.nodes, (3, 1))
    assert any("snapshot from" in node.log_path.read_text() for node in cluster.nodes.values())
    for name, node in cluster.nodes.items():
        held = {str(row.id) for row in overview.shards if name in row.voters}
        until(f"{name} has only the files of {held}", lambda node=node, held=held: replica_directories(node) == held)


async def test_shard_refuses_the_statements_of_another_shards_tenant(cluster_of):
    cluster = cluster_of(options=(*SHARDED_OPTIONS, "--shards", "4"), count=1)
    cluster.start()
    ids = [row["id"] for row in json.loads(aegis(cluster, "shard", "map", "-o", "json"))["shards"]]

    async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
        await db.call(ForTenant("ada", CREATE), key="ada")
        assert (await db.query(ForTenant("ada", SELECT), key="ada"))["rows"] == []
        with pytest.raises(InvalidCommand, match="aegis_position is reserved"):
            await db.call(ForTenant("ada", Execute("delete from aegis_position")), key="ada")
        for other in set(ids) - {await db.shard_of("ada")}:
            for send, statement in (db.call, CREATE), (db.query, SELECT):
                with pytest.raises(InvalidCommand, match="ada belongs to another shard"):
                    await send(ForTenant("ada", statement), shard=other)

    assert len(ids) == 4


async def test_inspect_and_restore_report_no_count_of_keys(cluster_of, tmp_path):
    cluster, backup = cluster_of(options=(*SHARDED_OPTIONS, "--shards", "2"), count=1), str(tmp_path / "backup")
    cluster.start()
    async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
        await db.call(ForTenant("ada", CREATE), key="ada")
    aegis(cluster, "backup", backup)
    new_node = "--data", str(tmp_path / "r1"), "--name", "r1", "--cluster", "restored"

    inspected = ORIGINAL.run("snapshot", "inspect", backup, "-o", "json", text=True, timeout=HUNG_SECONDS)
    restored = ORIGINAL.run("restore", backup, *new_node, text=True, timeout=HUNG_SECONDS)

    assert inspected.returncode == exit_codes.OK, inspected.stderr
    assert json.loads(inspected.stdout)["keys"] is None
    assert "Restored from the backup: the state of tenants, 0 objects, 0 users." in restored.stderr
