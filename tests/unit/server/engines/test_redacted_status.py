"""The message of an engine's exception reaches only the users who may read all keys."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
import pytest

from aegis_replication._core.consensus.messages import SnapshotPending
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._server.assembly import make_http_port
from aegis_replication._server.http.answer import Request
from aegis_replication._server.http.status_page.links import NodeLinks
from aegis_replication._server.node import status_requests
from aegis_replication.errors import AegisError, DiskFull, StorageError
from aegis_replication.state_machine._redaction import HIDDEN, error_text, shown
from tests.support.storage_engines import Controls, Tally
from tests.support.tally_clusters import SHORT_LOG, add, all_applied, cluster_of, follower_of, until

MESSAGE = "is broken"
STATUS_PAGES = ("/v1/status", "/ui/state")


class Digested(Tally):
    def digest(self):
        self.enter("digest")
        return b""


@asynccontextmanager
async def secured(kind=Tally, size=1, **options):
    async with cluster_of(kind, controls := Controls(), size, **options) as cluster:
        db = cluster.client(token=await cluster.client().add_user("root", "admin"))
        tokens = {await db.add_user("reader", "read"): True, await db.add_user("monitor"): False}
        tokens[await db.add_user("shop", "admin", prefix="shop/")] = False
        yield SimpleNamespace(cluster=cluster, node=cluster.nodes["n1"], db=db, tokens=tokens, **vars(controls))


async def check_pages(setup, *paths):
    port = make_http_port(setup.node, "127.0.0.1:0")
    port.open()
    for token, may_read in setup.tokens.items():  # the reader fills the page's cache first
        for path in paths:
            text = (await port.answer(Request(path=path, host="localhost", token=token.encode()))).body.decode()
            assert (MESSAGE in text, HIDDEN in text) == (may_read, not may_read), text


async def check_status(setup):
    await until(lambda: MESSAGE in repr(setup.node.status()))
    for token, may_read in setup.tokens.items():
        text = repr(await setup.cluster.client(token=token).status())
        assert "RuntimeError" in text
        assert (MESSAGE in text, HIDDEN in text) == (may_read, not may_read), text
    await check_pages(setup, *STATUS_PAGES)


@asynccontextmanager
async def failing_command(setup, **options):
    setup.broken.add("add")
    call = asyncio.create_task(add(setup.db, 1, **options))
    yield
    call.cancel()
    await asyncio.gather(call, return_exceptions=True)


async def test_halted_shard_is_redacted():
    async with secured(shards=1) as setup, failing_command(setup, key="a"):
        await check_status(setup)


async def test_failed_factory_is_redacted():
    def factory(controls):
        controls.enter("n1", f"call {controls.calls['factory']}")
        controls.enter("n1", "factory")
        return Tally(controls)

    async with secured(factory, shards=1) as setup:
        await add(setup.db, 1, key="a")
        await setup.cluster.stop("n1")
        # A restart makes one engine to inspect, and then that of the shard.
        setup.broken.add(f"call {setup.calls['factory'] + 1}")
        setup.node = await setup.cluster.start("n1")

        await check_status(setup)


async def test_failed_snapshot_is_redacted():
    async with secured(**SHORT_LOG) as setup:
        setup.broken.add("checkpoint")
        await add(setup.db, 12)

        await check_status(setup)


async def test_failed_copy_for_a_backup_is_redacted(tmp_path):
    async with secured() as setup:
        setup.broken.add("copy")
        with pytest.raises(AegisError, match=MESSAGE):
            await setup.db.backup(tmp_path / "backup")

        await check_status(setup)


async def test_failed_digest_is_redacted():
    async with secured(Digested) as setup:
        setup.broken.add("digest")
        setup.node.replica().commands.tasks.digest_part(b"")
        await add(setup.db, 1)

        await check_status(setup)


async def test_failure_of_the_node_is_redacted(monkeypatch):
    async with secured() as setup:
        with monkeypatch.context() as patch:
            patch.setattr(type(setup.node), "failure", ValueError(MESSAGE))

            await check_pages(setup, "/livez", "/readyz", "/ui/state")


async def test_follower_redacts_the_error_of_its_leader():
    async with cluster_of(Tally, Controls(), 2) as cluster:
        await add(cluster.client(), 1)
        await all_applied(cluster)
        node = cluster.nodes[await follower_of(cluster)]
        node.replica().stalls._target = 1_000

        node.replica().on_message(node.leader, SnapshotPending(MESSAGE), Effects())

        for report in (node.status_report, node.readiness):
            assert MESSAGE in repr(report())
            assert MESSAGE not in repr(report(redact=True))


async def test_page_redacts_the_status_that_it_fetches_with_the_rights_of_its_node(monkeypatch):
    async def ask(links, address, kind, body, token):
        replies = []
        with monkeypatch.context() as patch:
            patch.setattr(setup.node.guard, "users", {})
            patch.setattr(status_requests, "reply_all", lambda ports, sent: replies.extend(sent))
            patch.setattr(status_requests.StatusRequests, "_is_busy", lambda _: False)
            setup.node.on_requests(0, [wire.Request(kind, 0, 1, body)])
        return msgspec.msgpack.decode(wire.decode_reply(replies[0][1][wire.LENGTH.size :])[2]) | {"node": "n2"}

    monkeypatch.setattr(NodeLinks, "ask", ask)
    async with secured() as setup:
        setup.node.replica().commands.tasks.not_compared = error_text(ValueError(MESSAGE))
        setup.node.groups.addresses.update(n1="n1:1", n2="n2:1")

        await check_pages(setup, "/ui/state")


@pytest.mark.parametrize(("kind", "is_shown"), [(DiskFull, True), (StorageError, False), (OSError, False)])
def test_only_errors_of_the_disk_stay_whole(kind, is_shown):
    assert (MESSAGE in shown(error_text(kind(MESSAGE)), redact=True)) == is_shown
