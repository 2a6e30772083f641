"""Tests of disaster recovery through the command line: a backup under load, and a single survivor."""

import asyncio
import json
import shutil
import subprocess

import pytest

from aegis_replication._client.client import connect
from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess, free_ports
from aegis_replication.cli import exit_codes
from tests.process.copies import ORIGINAL
from tests.support.waiting import group_of

pytestmark = pytest.mark.usefixtures("small_segments")

KEYS = 200


def aegis(*words: str) -> subprocess.CompletedProcess[str]:
    return ORIGINAL.run(*map(str, words), text=True, timeout=120.0)


def done(*words: str) -> dict:
    ran = aegis(*words, "-o", "json")
    assert ran.returncode == exit_codes.OK, ran.stderr
    return json.loads(ran.stdout)


async def _fill(endpoints: str, first: int) -> None:
    async with connect(f"aegis://{endpoints}", timeout=60.0) as database:
        await asyncio.gather(*(database.put(f"key/{n:04}", f"value {n}") for n in range(first, first + KEYS)))


async def _all(endpoints: str) -> dict[bytes, bytes]:
    async with connect(f"aegis://{endpoints}", timeout=60.0) as database:
        return {item.key: item.value async for item in database.scan(prefix="key/")}


def expected(count: int) -> dict[bytes, bytes]:
    return {f"key/{n:04}".encode(): f"value {n}".encode() for n in range(count)}


def sole_voter(cluster: LocalProcesses, name: str, directory, *options: str) -> NodeProcess:
    """Return a node for a directory that already lists it as the only voter."""
    client, peer = (f"127.0.0.1:{port}" for port in free_ports(2))
    any_node = next(iter(cluster.nodes.values()))
    return NodeProcess(
        name,
        directory,
        client_address=client,
        peer_address=peer,
        peers={name: peer},
        options=options,
        environment=any_node.environment,
        launcher=any_node.launcher,
    )


def grow_to_three(cluster: LocalProcesses, names: tuple[str, str]) -> None:
    for name in names:
        cluster.add(name).start()
    asyncio.run(_until_voters(cluster, 3))
    cluster.wait_caught_up()


async def _until_voters(cluster: LocalProcesses, count: int) -> None:
    async with asyncio.timeout(60.0), connect(f"aegis://{cluster.endpoints}", timeout=60.0) as database:
        while sum(row.role == "voter" for row in (await database.members()).members) < count:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def test_backup_under_load_restores_to_a_new_three_node_cluster(cluster_of, tmp_path):
    old = cluster_of()
    old.start()
    old.wait_leader()
    asyncio.run(_fill(old.endpoints, 0))

    async def back_up_under_load() -> int:
        """Back up during continuous writes, and return how many were acknowledged before the backup began."""
        acknowledged = 0
        over = asyncio.Event()

        async def load() -> None:
            nonlocal acknowledged
            async with connect(f"aegis://{old.endpoints}", timeout=60.0) as database:
                while not over.is_set():
                    await database.put(f"load/{acknowledged:06}", "x")
                    acknowledged += 1

        loading = asyncio.create_task(load())
        async with asyncio.timeout(60.0):
            while acknowledged < 50:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        before = acknowledged
        ran = await asyncio.to_thread(aegis, "backup", tmp_path / "made", "--endpoints", old.endpoints, "-o", "json")
        assert ran.returncode == exit_codes.OK, ran.stderr
        assert json.loads(ran.stdout)["path"] == str(tmp_path / "made")
        over.set()
        await loading
        return before

    before = asyncio.run(back_up_under_load())
    old.kill_all()
    shown = done("snapshot", "inspect", tmp_path / "made")
    new = cluster_of(count=1, options=())
    node = new.nodes["n1"] = sole_voter(new, "n1", tmp_path / "cluster1" / "n1", "--cluster", "again")
    restored = done(
        "snapshot", "restore", tmp_path / "made", "--data", node.directory, "--name", "n1", "--cluster", "again"
    )
    new.start()
    new.wait_leader()
    grow_to_three(new, ("n2", "n3"))

    async def loaded() -> set[bytes]:
        async with connect(f"aegis://{new.endpoints}", timeout=60.0) as database:
            return {item.key async for item in database.scan(prefix="load/")}

    assert (shown["type"], shown["cluster"], shown["machine"]) == ("backup", "tests", "key-value")
    assert shown["keys"] >= KEYS + before
    assert restored["cluster"] == "again"
    assert asyncio.run(_all(new.endpoints)) == expected(KEYS)
    assert {f"load/{n:06}".encode() for n in range(before)} <= asyncio.run(loaded())
    refused = aegis(
        "snapshot", "restore", tmp_path / "made", "--data", node.directory, "--name", "n1", "--cluster", "x"
    )
    assert refused.returncode == exit_codes.ERROR
    assert "a restore never overwrites data" in refused.stderr


@pytest.mark.long
def test_one_survivor_of_three_is_recovered_and_grows_to_three_again(cluster_of):
    cluster = cluster_of()
    cluster.start()
    cluster.wait_leader()
    asyncio.run(_fill(cluster.endpoints, 0))
    cluster.wait_caught_up()
    running = aegis("cluster", "recover", cluster.nodes["n2"].directory, "--unsafe", "--yes")
    cluster.kill_all()
    for name in ("n1", "n3"):
        shutil.rmtree(cluster.nodes.pop(name).directory)
    survivor = cluster.nodes["n2"]

    asked = aegis("cluster", "recover", survivor.directory, "--unsafe")
    looked = done("cluster", "recover", survivor.directory)
    recovered = aegis("cluster", "recover", survivor.directory, "--unsafe", "--yes", "-o", "json")
    cluster.start()
    cluster.wait_leader()
    grow_to_three(cluster, ("n4", "n5"))

    assert running.returncode == exit_codes.ERROR
    assert "in use by process" in running.stderr
    assert asked.returncode == exit_codes.USAGE
    assert "--yes" in asked.stderr
    assert looked[0]["voters"] == ["n1", "n2", "n3"]
    assert "are lost, even if they were acknowledged" in recovered.stderr
    assert json.loads(recovered.stdout)["removed"] == ["n1", "n3"]
    assert asyncio.run(_all(cluster.endpoints)) == expected(KEYS)
    for node in cluster.nodes.values():  # also those that came later know what was done
        told = group_of(cluster, node.node)["interventions"]
        assert [(each["what"], each["node"]) for each in told] == [("recovered", "n2")], node.node
    assert "recovered on n2" in aegis("status", "--endpoints", survivor.client_address).stderr
