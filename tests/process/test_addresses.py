"""Tests of restarts with omitted, outdated or changed peer addresses."""

import asyncio
import time

import pytest

from aegis_replication._client.client import connect
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports
from aegis_replication.cli import exit_codes
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from tests.support.waiting import start_all

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0


@pytest.fixture
def cluster(cluster_of) -> LocalProcesses:
    made = cluster_of(changed="calm")
    start_all(made)
    return made


def wait_one_leader(cluster: LocalProcesses) -> None:
    """Wait until all running nodes follow the same leader."""
    deadline = time.monotonic() + HUNG_SECONDS
    said: object = None
    while time.monotonic() < deadline:
        answers = [answer for answer in cluster.status().values() if answer]
        said = {answer["node"]: answer["groups"]["1"]["leader"] for answer in answers}
        if len(answers) == len(cluster.nodes) and len({*said.values()} - {None}) == 1 and None not in said.values():
            return
        time.sleep(0.02)
    raise AssertionError(f"hung: they follow {said}")


@pytest.mark.long
def test_restart_needs_neither_peers_nor_peer_address(cluster):
    """With the default address, the first node would be cut off, and with the second the majority would be lost."""
    for node in cluster.nodes.values():
        node.peers, node.peer_address = {}, ""
        node.terminate()
        node.start()
        wait_one_leader(cluster)


@pytest.mark.long
def test_member_with_a_lost_directory_does_not_bootstrap_a_new_cluster(cluster):
    """It would accept writes that the other nodes never see."""
    node = cluster.nodes["n3"]
    node.terminate()
    node.directory.rename(node.directory.with_name("away"))
    node.peers = {}

    node.start()

    assert node.process is not None
    assert node.process.wait(HUNG_SECONDS) == exit_codes.USAGE
    assert "holds no data, and neither --peers nor --join was given" in node.log_tail()
    assert not node.directory.exists()


@pytest.mark.long
def test_moved_node_is_found_by_a_peer_configured_with_its_old_address(cluster):
    moved, old_fashioned = cluster.nodes["n2"], cluster.nodes["n1"]
    moved.terminate()
    moved.peers, moved.peer_address = {}, f"127.0.0.1:{free_ports(1)[0]}"
    moved.start()
    wait_one_leader(cluster)

    old_fashioned.terminate()
    old_fashioned.start()
    wait_one_leader(cluster)

    cluster.wait_caught_up()

    async def lead() -> None:
        async with connect(f"aegis://{cluster.endpoints}") as database:
            await database.transfer_leader("n1", timeout=HUNG_SECONDS)

    asyncio.run(lead())
    wait_one_leader(cluster)


def test_all_nodes_can_change_address_at_once_with_updated_peers(cluster):
    cluster.stop()
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(cluster.nodes, free_ports(3), strict=True)}
    for name, node in cluster.nodes.items():
        node.peers, node.peer_address = peers, peers[name]

    cluster.start()

    wait_one_leader(cluster)


def test_initial_voter_killed_before_its_first_entry_does_not_bootstrap_alone(cluster_of):
    """Its directory exists, but doesn't list the other initial voters yet."""
    cluster = cluster_of()
    node = cluster.nodes["n1"]
    DirectoryStorage.open(node.directory, Identity("tests", "n1", 1)).close()
    node.peers = {}

    node.start()

    assert node.process is not None
    assert node.process.wait(HUNG_SECONDS) == exit_codes.USAGE
    assert "holds no data, and neither --peers nor --join was given" in node.log_tail()
