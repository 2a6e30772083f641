"""A client that reaches only a port-forward or a load balancer uses the whole cluster, through tunnels."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.client import TcpDialer
from aegis_replication._client.rpc.address_book import DIRECT_ONLY_SECONDS, TUNNEL_PAUSE_SECONDS, AddressBook
from aegis_replication._client.rpc.direct import CALLS_BEFORE_CHANNEL
from aegis_replication._core.protocol import wire
from aegis_replication.errors import Unavailable
from tests.support import variants
from tests.support.certificate_sets import Certificates
from tests.support.free_ports import NOBODY, addresses

NODES = ("n1", "n2", "n3")


@asynccontextmanager
async def balancer(targets: list[str]) -> AsyncIterator[str]:
    """Forward each connection to the next of `targets`, and yield the address."""
    turn, tasks = cycle(targets), set()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(OSError):
                while data := await reader.read(65536):
                    writer.write(data)
                    await writer.drain()
        finally:
            writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.add(asyncio.current_task())
        try:
            with suppress(OSError):
                far_reader, far_writer = await asyncio.open_connection(*next(turn).split(":"))
                await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        await asyncio.gather(*tasks)


@asynccontextmanager
async def cluster(certificates: Certificates | None = None, **options: Any) -> AsyncIterator[dict[str, str]]:
    """Run three nodes, and yield their client addresses, the leader's last."""
    free = addresses(6)
    listen, peers = dict(zip(NODES, free[:3], strict=True)), dict(zip(NODES, free[3:], strict=True))
    async with AsyncExitStack() as stack:
        for node in NODES:
            tls = certificates and certificates.good("node", node)
            db = await stack.enter_async_context(
                aegis.open("memory", node_id=node, peers=peers, listen=listen[node], tls=tls, timeout=60, **options)
            )
        await db.put("ready", "1", consistency="all")
        leader = (await db.members()).leader
        yield dict(sorted(listen.items(), key=lambda each: each[0] == leader))


def hide(monkeypatch: pytest.MonkeyPatch, hidden: list[str], *, hangs: bool = False) -> None:
    """Keep clients, but not nodes, from reaching the `hidden` addresses."""
    dial = TcpDialer.dial

    async def dial_outside(self: TcpDialer, address: str, **options: Any) -> Any:
        if address not in hidden:
            return await dial(self, address, **options)
        if hangs:
            await asyncio.Event().wait()
        raise Unavailable(f"{address} can't be reached")

    monkeypatch.setattr(TcpDialer, "dial", dial_outside)


async def tunnel_status(address: str, body: bytes, tls: Any = None) -> int:
    """Return the status with which the node at `address` answers a request for a tunnel."""
    async with aegis.connect(address, tls=tls) as db:
        replies: asyncio.Queue[list[bytes]] = asyncio.Queue()
        connection = await db._dispatcher.connector.dialer.dial(
            address, timeout=60, on_replies=replies.put_nowait, on_lost=len
        )
        connection.send(wire.encode_request(wire.TUNNEL, 0, 1, body))
        status = wire.decode_reply((await replies.get())[0])[1]
        connection.close()
        return status


@pytest.mark.parametrize(
    ("entry", "shards", "has_tls", "hangs"),
    [
        ("follower", False, False, False),
        pytest.param("follower", False, True, False, marks=pytest.mark.long),
        *variants.long(
            ("follower", True, False, False),
            ("follower", False, False, True),
            ("leader", False, False, False),
            ("balancer", False, False, False),
            ("balancer", True, True, True),
        ),
    ],
)
async def test_one_address_serves_all_kinds_of_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, entry: str, shards: bool, has_tls: bool, hangs: bool
) -> None:
    certificates = Certificates(tmp_path / "tls") if has_tls else None
    tls = certificates and certificates.good("client", "app")
    async with cluster(certificates, **({"shards": 4} if shards else {})) as nodes:
        inside = [*nodes.values()]
        hide(monkeypatch, inside, hangs=hangs)
        targets = {"follower": inside[:1], "leader": inside[-1:], "balancer": inside}[entry]
        async with balancer(targets) as address, aegis.connect(address, tls=tls, timeout=30) as db:
            async with db.watch(prefix="k") as changes, db.lock("lock"):
                for number in range(8):
                    await db.put(f"k{number}", "v", consistency="all")
                seen = {(await changes.get(timeout=30)).key for _ in range(8)}
            await db.put("large", large := bytes(1_000_000))

            assert len(seen) == 8
            assert (await db.get("large")).value == large
            assert any(link.is_relayed for link in db._exchange.all_links())


@pytest.mark.parametrize("has_tls", [pytest.param(True, marks=pytest.mark.long), *variants.long(False)])
async def test_one_address_is_enough_over_grpc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_tls: bool) -> None:
    pytest.importorskip("grpc")
    certificates = Certificates(tmp_path / "tls") if has_tls else None
    tls = certificates and certificates.good("client", "app")
    async with cluster(certificates, transport="grpc") as nodes:
        hide(monkeypatch, inside := [*nodes.values()])
        async with balancer(inside[:1]) as address, aegis.connect(f"grpc://{address}", tls=tls, timeout=30) as db:
            await db.put("large", large := bytes(1_000_000), consistency="all")

            assert (await db.get("large")).value == large


@pytest.mark.parametrize("hangs", [pytest.param(False, marks=pytest.mark.long), *variants.long(True)])
async def test_client_that_reaches_only_followers_writes_through_a_tunnel(
    monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    monkeypatch.setattr("aegis_replication._client.rpc.address_book.DIRECT_ONLY_SECONDS", 0.01)
    async with cluster() as nodes:
        inside = [*nodes.values()]
        hide(monkeypatch, inside[-1:], hangs=hangs)
        async with aegis.connect(inside, timeout=30) as db:
            assert await db.put("k", "v", consistency="all")


@pytest.mark.parametrize("calls", variants.long(3 * CALLS_BEFORE_CHANNEL))
async def test_blocking_client_works_through_a_tunnel(monkeypatch: pytest.MonkeyPatch, calls: int) -> None:
    def count(address: str) -> int:
        with sync.connect(address, timeout=30) as db:
            return [db.increment("n") for _ in range(calls)][-1]

    async with cluster() as nodes:
        hide(monkeypatch, inside := [*nodes.values()])
        async with balancer(inside[:1]) as address:
            assert await asyncio.to_thread(count, address) == calls


@pytest.mark.parametrize("user", variants.long("app"))
async def test_token_opens_the_tunnel_and_logs_in_behind_it(monkeypatch: pytest.MonkeyPatch, user: str) -> None:
    async with cluster() as nodes:
        inside = [*nodes.values()]
        async with aegis.connect(inside, timeout=60) as db:
            await db.add_user("root", "admin")
            token = await db.add_user(user, "write")
            await db.put("k", "0", consistency="all")
        hide(monkeypatch, inside)
        async with balancer(inside[:1]) as address, aegis.connect(address, token=token, timeout=30) as db:
            assert await db.put("k", "1")


@pytest.mark.parametrize("user", variants.long("app"))
async def test_refused_token_is_raised_although_only_a_tunnel_could_report_it(
    monkeypatch: pytest.MonkeyPatch, user: str
) -> None:
    async with cluster() as nodes:
        inside = [*nodes.values()]
        async with aegis.connect(inside, timeout=60) as db:
            await db.put("k", "0", consistency="all")
            root = await db.add_user("root", "admin")
        async with aegis.connect(inside, token=root, timeout=60) as admin:
            token = await admin.add_user(user, "write")
            await admin.put("k", "0", consistency="all")
            hide(monkeypatch, inside)
            async with balancer(inside[:1]) as address, aegis.connect(address, token=token, timeout=10) as db:
                await db.put("k", "1")
                await admin.remove_user(user)
                await admin.put("k", "2", consistency="all")
                for link in db._exchange.all_links():
                    db._exchange.links.drop(link, "cut")

                with pytest.raises(aegis.Unauthenticated):
                    await db.get("k", consistency="all")


@pytest.mark.parametrize("name", variants.long("other"))
async def test_other_cluster_at_the_leaders_address_does_not_prevent_the_tunnel(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    dial, (stranger,) = TcpDialer.dial, addresses(1)

    async def dial_outside(self: TcpDialer, address: str, **options: Any) -> Any:
        return await dial(self, stranger if address in inside else address, **options)

    async with cluster() as nodes, aegis.open(listen=stranger, cluster=name) as other:
        inside = [*nodes.values()]
        await other.put("k", "other")
        monkeypatch.setattr(TcpDialer, "dial", dial_outside)
        async with balancer(inside[:1]) as address, aegis.connect(address, timeout=10) as db:
            assert (await db.get("ready")).value == b"1"


async def test_node_opens_tunnels_only_to_members_and_only_for_users() -> None:
    (listen,) = addresses(1)
    async with aegis.open(node_id="n1", listen=listen, timeout=60) as db:
        await db.put("k", "v")
        statuses = [await tunnel_status(listen, body) for body in (b"n1", b"n2", listen.encode(), b"", b"\xff")]
        await db.add_user("root", "admin")

        assert statuses == [wire.OK, *[wire.REFUSED] * 4]
        assert await tunnel_status(listen, b"n1") == wire.UNAUTHENTICATED


async def test_error_says_why_the_relay_has_opened_no_tunnel() -> None:
    (listen,) = addresses(1)
    async with aegis.open(node_id="n1", listen=listen, timeout=60) as node:
        await node.put("k", "v")
        async with balancer([listen]) as address, aegis.connect(address, timeout=60) as db:
            await db.get("k")
            db._exchange.addresses.add({"n2": NOBODY})

            for _ in range(2):  # tunnels pause after a failure
                with pytest.raises(Unavailable, match=f"through {address} has failed too: this port has no route"):
                    await db._exchange.links.get(NOBODY, 60)


def outside_book(features: int = wire.FEATURES) -> AddressBook:
    book = AddressBook(["forward:1"])
    book.on_connected("forward:1", wire.Hello("client", 2, 2, node="n1", client_address="n1:1", features=features))
    book.add({"n2": "n2:1", "n3": "n3:1"})
    return book


def inside_book() -> AddressBook:
    book = AddressBook(["n1:1", "n2:1", "n3:1"])
    for node in NODES:
        book.on_connected(
            f"{node}:1", wire.Hello("client", 2, 2, node=node, client_address=f"{node}:1", features=wire.FEATURES)
        )
    return book


def test_client_that_reaches_other_nodes_tries_tunnels_late_and_rarely() -> None:
    book = inside_book()

    book.on_dialing("n1:1", 0.0)
    before = [book.relay_for("n1:1", DIRECT_ONLY_SECONDS * share) for share in (0.9, 1)]
    book.on_tunnel_failed("n1:1", "n2:1", DIRECT_ONLY_SECONDS)
    after = [book.relay_for("n1:1", DIRECT_ONLY_SECONDS * share) for share in (1.9, 2)]

    assert (before, after) == ([None, ("n2:1", "n1")], [None, ("n3:1", "n1")])


def test_address_that_has_answered_again_needs_no_tunnel() -> None:
    book = inside_book()

    book.on_dialing("n1:1", 0.0)
    book.on_answered("n1:1")

    assert book.relay_for("n1:1", DIRECT_ONLY_SECONDS) is None


def test_relay_that_answers_is_preferred() -> None:
    book = inside_book()

    book.on_dialing("n1:1", 0.0)
    book.on_dialing("n2:1", 0.0)

    assert book.relay_for("n1:1", DIRECT_ONLY_SECONDS) == ("n3:1", "n1")


def test_failed_tunnel_is_not_tried_again_at_once() -> None:
    book = outside_book()

    book.on_tunnel_failed("n2:1", "forward:1", 0.0)

    assert book.relay_for("n2:1", 0.0) is None
    assert book.relay_for("n2:1", TUNNEL_PAUSE_SECONDS)
