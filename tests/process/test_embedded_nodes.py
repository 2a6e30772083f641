"""Tests of embedded nodes over TCP: they connect to their own cluster, and never merge with another."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication._server.node import Node
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.errors import ConfigError, Refused

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0


class Place:
    """A node's directory and ports, for reopening it. By default, it is given only its own address."""

    def __init__(self, root: Path, name: str) -> None:
        self.path, self.name = root / name, name
        self.peer_address, self.listen = (f"127.0.0.1:{port}" for port in free_ports(2))

    def open(self, **options: Any) -> aegis.Database:
        told = {"peers": {self.name: self.peer_address}, "timeout": HUNG_SECONDS} | options
        return aegis.open(self.path, node_id=self.name, listen=self.listen, **told)


async def wait_heard(node: Node) -> None:
    """Wait until a member of the existing cluster has reported that it holds entries."""
    while "already had entries of this cluster" not in node.status()["founding"]:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def keys(database: aegis.Database) -> list[bytes]:
    return [item.key async for item in database.scan()]


async def test_embedded_node_joins_another_over_tcp(tmp_path: Path) -> None:
    first, second = Place(tmp_path, "n1"), Place(tmp_path, "n2")
    async with first.open() as db, second.open(joins=True) as other:
        await db.put("old", "1")
        await db.add_node("n2", second.peer_address)
        await db.transfer_leader("n2")
        await other.put("new", "2")

        assert await keys(db) == await keys(other) == [b"new", b"old"]


@pytest.mark.long
@pytest.mark.usefixtures("quick_bootstrap")
async def test_add_node_rejects_a_separately_bootstrapped_node(tmp_path: Path) -> None:
    """Its entries may have the same terms and indexes as this cluster's, and would be mistaken for them."""
    first, stranger = Place(tmp_path, "n1"), Place(tmp_path, "n2")
    async with first.open() as db:
        await db.put("old", "1")
    async with first.open() as db, stranger.open() as other:  # the second start: its term is later, and would win
        await other.put("hello", "2")

        with pytest.raises(Refused, match="separately bootstrapped clusters"):
            await db.add_node("n2", stranger.peer_address)

        assert await keys(db) == [b"old"]
        assert await keys(other) == [b"hello"]


@pytest.mark.parametrize("is_told_of_all", [True, False])
async def test_node_with_a_missing_volume_does_not_bootstrap_a_second_cluster(
    tmp_path: Path, is_told_of_all: bool, caplog: pytest.LogCaptureFixture
) -> None:
    places = [Place(tmp_path, name) for name in ("n1", "n2", "n3")]
    peers = {place.name: place.peer_address for place in places}
    async with contextlib.AsyncExitStack() as stack:
        first, *_ = [await stack.enter_async_context(place.open(peers=peers)) for place in places]
        while not all(row.incarnation for row in (await first.members()).members):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await first.put("order/1", "paid", consistency="all")  # so all know which directory is n1's
        await first.close()
        places[0].path.rename(tmp_path / "unmounted")

        async with places[0].open(**({"peers": peers} if is_told_of_all else {})) as db:
            found = await db.get("order/1")  # by way of the others, who told it of their leader
            node = db.node
            await wait_heard(node)

            assert found is not None
            assert found.value == b"paid"
            assert node.replica().raft.log.last_index <= 1


@pytest.mark.long
@pytest.mark.usefixtures("quick_bootstrap")
async def test_peer_list_does_not_change_membership_after_the_first_start(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, other = Place(tmp_path, "n1"), Place(tmp_path, "n2")
    async with first.open() as db:
        await db.put("kept", "1")

    async with first.open(peers={"n1": first.peer_address, "n2": other.peer_address}) as db:
        assert await keys(db) == [b"kept"]

    assert (
        "its peers are configured as n1, n2, but its data directory lists n1 as members. Not members: n2. Add them"
        in caplog.text
    )


async def test_peer_list_can_be_corrected_before_the_first_election(tmp_path: Path) -> None:
    first, missing, second = Place(tmp_path, "n1"), Place(tmp_path, "n22"), Place(tmp_path, "n2")
    async with first.open(peers={"n1": first.peer_address, "n22": missing.peer_address}):
        pass
    peers = {place.name: place.peer_address for place in (first, second)}

    async with first.open(peers=peers) as db, second.open(peers=peers):
        await db.put("k", "v")

        assert db.node.replica().raft.configuration.voters == ("n1", "n2")


@pytest.mark.usefixtures("quick_bootstrap")
async def test_open_requires_addresses_if_the_directory_lists_other_members(tmp_path: Path) -> None:
    first, second = Place(tmp_path, "n1"), Place(tmp_path, "n2")
    async with first.open() as db, second.open(joins=True):
        await db.add_node("n2", second.peer_address)

    with pytest.raises(ConfigError, match="also lists n2 as members, and their addresses are unknown"):
        await aegis.open(first.path, node_id="n1").start()


@pytest.mark.long
@pytest.mark.usefixtures("quick_bootstrap")
async def test_replies_exceeding_the_send_buffer_limit_are_all_delivered(tmp_path: Path) -> None:
    place = Place(tmp_path, "n1")
    async with place.open(), aegis.connect(place.listen, timeout=HUNG_SECONDS) as db:
        await db.put("large", bytes(1_000_000))

        answers = asyncio.gather(*(db.get("large") for _ in range(60)))
        counted = asyncio.gather(*(db.increment("n") for _ in range(20)))

        assert [answer is not None and len(answer.value) for answer in await answers] == [1_000_000] * 60
        assert sorted(await counted) == list(range(1, 21))
