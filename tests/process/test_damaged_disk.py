"""Tests of repairing a node from its peers after its log or snapshot was damaged while it was down."""

import asyncio
import subprocess
import time
from pathlib import Path

import pytest

from aegis_replication._client.client import connect
from aegis_replication.errors import AegisError
from aegis_replication.log import FRAME_HEADER_BYTES
from aegis_replication.storage.inspection import DAMAGE, Inspection
from aegis_replication.storage.records import HEADER_BYTES
from tests.process.copies import ORIGINAL
from tests.support.copies import compare_replicas
from tests.support.variants import long
from tests.support.waiting import start_all

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0


def places_of_entries(directory) -> dict[int, tuple[int, int, int]]:
    """Return the location of each command entry's payload: index -> (segment, offset, bytes)."""
    found = {}
    with Inspection(directory) as inspection:
        for record in inspection.records():
            if record.type == "frame" and record.kind == "commands":
                segment, offset = map(int, record.position.split(":"))
                payload = offset + HEADER_BYTES + FRAME_HEADER_BYTES
                found[record.index] = (segment, payload, record.bytes - HEADER_BYTES - FRAME_HEADER_BYTES - 16)
    return found


def spoil(directory, indexes) -> None:
    """Corrupt bytes in the middle of the given entries."""
    places = places_of_entries(directory)
    for index in indexes:
        segment, offset, size = places[index]
        with open(directory / "log" / f"{segment:010}.wal", "r+b") as file:
            file.seek(offset + size // 2)
            before = file.read(3)
            file.seek(offset + size // 2)
            file.write(bytes(byte ^ 0x5A for byte in before))


def early_indexes(*directories) -> list[int]:
    """Return three early indexes that all nodes hold. Damage in the last write would count as a torn write."""
    common = sorted(set.intersection(*(set(places_of_entries(each)) for each in directories)))
    assert len(common) > 20, f"only {len(common)} entries are in all logs"
    return [common[7], common[12], common[15]]


def group_of(cluster, name: str) -> dict:
    return (cluster.status().get(name) or {}).get("groups", {}).get("1", {})


def wait_for(cluster, name: str, is_so, what: str) -> dict:
    deadline = time.monotonic() + HUNG_SECONDS
    while not is_so(group := group_of(cluster, name)):
        assert time.monotonic() < deadline, f"hung: {name} is not {what}: {group}; {cluster.nodes[name].log_tail()}"
        time.sleep(0.05)
    return group


def wait_at_work(cluster, name: str) -> None:
    """Wait until a node has applied new entries three times, so that the first thirty aren't in its last write."""
    applied = 0
    for _ in range(3):
        group = wait_for(
            cluster, name, lambda group, past=applied: group.get("applied_index", 0) > past + 30, "at work"
        )
        applied = group["applied_index"]


def wait_repaired(cluster, name: str, count: int) -> None:
    wait_for(cluster, name, lambda group: group.get("repaired_entries", 0) >= count, "repaired")
    wait_for(cluster, name, lambda group: group.get("damaged_entries") == 0, "whole")


def copies_equal_after_stop(cluster) -> bool:
    cluster.wait_caught_up()
    assert set(cluster.stop().values()) == {0}
    return compare_replicas({name: node.directory for name, node in cluster.nodes.items()}).equal


@pytest.mark.parametrize("victim", ["the leader", *long("a follower")])
async def test_damaged_entries_are_repaired_from_peers_under_load_and_logged(cluster_of, loaded, victim):
    cluster = cluster_of(changed="calm")
    leader = await asyncio.to_thread(start_all, cluster)
    name = leader if victim == "the leader" else next(each for each in cluster.nodes if each != leader)
    node = cluster.nodes[name]

    async with loaded(cluster, 5) as load:
        await asyncio.to_thread(wait_at_work, cluster, name)
        await asyncio.to_thread(node.kill)
        indexes = early_indexes(node.directory)
        spoil(node.directory, indexes)
        with Inspection(node.directory) as inspection:
            damage = [finding for finding in inspection.verify() if finding.severity == DAMAGE]
        await load.wait_more(100)
        await asyncio.to_thread(node.start)
        await asyncio.to_thread(wait_repaired, cluster, name, 3)
        await load.wait_more(200)
        load.end()
        lost = await load.find_lost()

    assert lost == []
    assert all(f"entry {index} of group 1" in finding.message for index, finding in zip(indexes, damage, strict=True))
    assert await asyncio.to_thread(copies_equal_after_stop, cluster)
    log = node.log_path.read_text()  # complete only once the node has stopped
    for index in indexes:
        assert f"received an intact copy of damaged entry {index} from " in log


@pytest.mark.long
async def test_one_intact_node_repairs_the_same_damaged_entries_on_two_others(cluster_of, loaded):
    cluster = cluster_of(changed="calm")
    await asyncio.to_thread(start_all, cluster)
    async with loaded(cluster, 6) as load:
        for name in cluster.nodes:
            await asyncio.to_thread(wait_at_work, cluster, name)
        await asyncio.to_thread(cluster.kill_all)
        first, second, third = (node.directory for node in cluster.nodes.values())
        indexes = early_indexes(first, second, third)
        spoil(first, indexes)
        spoil(second, indexes)
        await asyncio.to_thread(cluster.start)
        for name in list(cluster.nodes)[:2]:
            await asyncio.to_thread(wait_repaired, cluster, name, 3)
        await load.wait_more(200)
        load.end()
        lost = await load.find_lost()

    assert lost == []
    assert await asyncio.to_thread(copies_equal_after_stop, cluster)


@pytest.mark.long
async def test_writes_stop_until_a_node_with_the_intact_entries_returns(cluster_of):
    cluster = cluster_of(changed="calm")
    await asyncio.to_thread(start_all, cluster)
    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
        for number in range(60):
            await database.put(f"key/{number}", b"1" * 40, consistency="all")
        await asyncio.to_thread(cluster.wait_caught_up)
        await asyncio.to_thread(cluster.kill_all)
        (first, one), (second, two), (third, three) = cluster.nodes.items()
        indexes = early_indexes(one.directory, two.directory, three.directory)
        spoil(one.directory, indexes)
        spoil(two.directory, indexes)

        await asyncio.to_thread(one.start)
        await asyncio.to_thread(two.start)
        said = await asyncio.to_thread(
            wait_for, cluster, first, lambda group: "can't help" in group.get("repair", ""), "waiting"
        )
        with pytest.raises(AegisError):
            await database.put("during", b"2", timeout=2.0)
        still = await asyncio.to_thread(wait_for, cluster, first, bool, "answering")
        await asyncio.to_thread(three.start)
        for name in (first, second):
            await asyncio.to_thread(wait_repaired, cluster, name, 3)
        await database.put("after", b"3")
        values = [(await database.get(f"key/{number}")).value for number in range(60)]

    assert said["repair"] == (
        f"entry {indexes[0]} (and 2 more) is damaged on this disk: waiting for {third}; {second} can't help"
    )
    assert still["damaged_entries"] == 3
    assert values == [b"1" * 40] * 60
    assert await asyncio.to_thread(copies_equal_after_stop, cluster)


def aegis(cluster, *words: str) -> subprocess.CompletedProcess[str]:
    own = {"AEGIS_ENDPOINTS": cluster.endpoints, "AEGIS_CLUSTER": "tests", "AEGIS_TIMEOUT": str(HUNG_SECONDS)}
    return ORIGINAL.run(*words, text=True, timeout=HUNG_SECONDS, **own)


@pytest.mark.long
async def test_unrepairable_log_is_set_aside_and_its_node_is_added_again(cluster_of):
    cluster = cluster_of(changed="calm")
    leader = await asyncio.to_thread(start_all, cluster)
    name = next(each for each in cluster.nodes if each != leader)
    node = cluster.nodes[name]
    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
        for number in range(60):
            await database.put(f"key/{number}", b"1" * 40, consistency="all")
        await asyncio.to_thread(cluster.wait_caught_up)
        await asyncio.to_thread(node.terminate)
        segment, offset, _ = places_of_entries(node.directory)[early_indexes(node.directory)[1]]
        path = node.directory / "log" / f"{segment:010}.wal"
        data = bytearray(path.read_bytes())
        data[offset - 600 : offset] = bytes(600)
        path.write_bytes(data)

        refused = await asyncio.to_thread(aegis, cluster, *node.command()[2:])
        kept = await asyncio.to_thread(aegis, cluster, "wal", "set-aside", str(node.directory), "--yes")
        removed = await asyncio.to_thread(aegis, cluster, "node", "remove", name)
        node.join = cluster.nodes[leader].client_address
        await asyncio.to_thread(node.start)
        await asyncio.to_thread(wait_for, cluster, name, lambda group: name in group.get("voters", ()), "a voter")
        await asyncio.to_thread(cluster.wait_caught_up)

    aside = next(node.directory.glob("set-aside-*"))
    assert refused.returncode == 1, refused.stderr
    assert f"{path}: damaged at byte" in refused.stderr
    assert "aegis wal set-aside" in refused.stderr
    assert kept.returncode == 0, kept.stderr
    assert (aside / "log" / path.name).read_bytes() == bytes(data)
    assert removed.returncode == 0, removed.stderr
    assert await asyncio.to_thread(copies_equal_after_stop, cluster)


def snapshots_of(node) -> list[Path]:
    return sorted((node.directory / "snapshots").glob("*.snap"))


def has_forgotten(group: dict) -> bool:
    """Return whether the node has compacted its log, and so depends on its snapshot."""
    return group.get("last_index", 0) > group.get("log_entries_in_memory", 0)


@pytest.mark.long
async def test_damaged_snapshot_is_replaced_with_a_copy_from_the_leader(cluster_of, loaded):
    cluster = cluster_of()
    for node in cluster.nodes.values():
        node.environment["AEGIS_RAFT__SNAPSHOT_THRESHOLD"] = "200"
    leader = await asyncio.to_thread(start_all, cluster)
    name = next(each for each in cluster.nodes if each != leader)
    node = cluster.nodes[name]

    async with loaded(cluster, 7) as load:
        await asyncio.to_thread(wait_for, cluster, name, has_forgotten, "rid of the beginning of its log")
        await asyncio.to_thread(node.kill)
        paths = snapshots_of(node)  # the kill may precede the deletion of an older one, which the node would use
        for path in paths:
            data = bytearray(path.read_bytes())
            data[len(data) // 2] ^= 0x5A
            path.write_bytes(data)
        await asyncio.to_thread(node.start)
        await asyncio.to_thread(
            wait_for, cluster, name, lambda group: group.get("applied_index", 0) > 0 and not group["repair"], "whole"
        )
        await load.wait_more(200)
        load.end()
        lost = await load.find_lost()

    assert lost == []
    assert await asyncio.to_thread(copies_equal_after_stop, cluster)
    log = node.log_path.read_text()  # complete only once the node has stopped
    assert any(f"{path}: damaged at byte " in log for path in paths)
    assert ": waiting for another member's snapshot, and starting no elections" in log
    assert "received an intact copy of the damaged state from " in log
