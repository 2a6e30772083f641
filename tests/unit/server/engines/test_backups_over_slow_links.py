"""The replies of an engine's backup are as large as the link to the client allows."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._base import clock
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._core.protocol import wire
from aegis_replication._server.node import node
from tests.support.inline_tasks import InlineTasks
from tests.support.splitting import Ledger
from tests.support.storage_engines import Controls
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

MIB = 1 << 20


class Padded(Ledger):
    def checkpoint(self, directory):
        (directory / "padding").write_bytes(b"x" * 3 * MIB)
        return super().checkpoint(directory)


@pytest.fixture
def back_up(monkeypatch, tmp_path):
    """Return a function that takes a backup over a link of the given speed, and returns the sizes of the replies."""
    monkeypatch.setattr(InlineTasks, "now_seconds", lambda tasks: clock.now_seconds())
    monkeypatch.setattr(node, "MachineThreads", InlineTasks)
    ask, sizes = Exchange.ask, []

    async def take_backup(bytes_per_second):
        async def ask_slowly(exchange, link, kind, group, body, what, timeout, **options):
            reply = await ask(exchange, link, kind, group, body, what, timeout, **options)
            if kind == wire.SHARD_BACKUP:
                await asyncio.sleep(min(seconds := len(reply) / bytes_per_second, timeout))
                if seconds > timeout:
                    raise aegis.DeadlineExceeded(f"no reply to the {what}")
                sizes.append(len(reply))
            return reply

        monkeypatch.setattr(Exchange, "ask", ask_slowly)
        machine = aegis.PerReplica(lambda replica: Padded(Controls()))
        async with aegis.LocalCluster(1, state_machine=machine, seed=1) as cluster:
            await cluster.client(timeout=1).backup(tmp_path / "backup", timeout=20)
        return sizes

    return lambda bytes_per_second: run(take_backup(bytes_per_second))


def test_backup_succeeds_over_a_link_that_carries_less_than_a_megabyte_within_the_timeout(back_up):
    assert sum(back_up(MIB // 2)) > 3 * MIB


def test_backup_takes_large_replies_over_a_fast_link(back_up):
    assert max(back_up(100 * MIB)) > MIB
