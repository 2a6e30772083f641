"""A node warns if replicas of a user's state machine run on different minor versions of Python."""

import asyncio
import platform

import pytest

import aegis_replication as aegis
from aegis_replication._core.protocol import wire


class Shop(aegis.StateMachine):
    stock: int = 0

    @aegis.command
    def receive(self, count: int) -> None:
        self.stock += count


@pytest.mark.parametrize(
    ("machine", "python", "warned"),
    [(Shop, "3.0.1", 1), (Shop, platform.python_version(), 0), (Shop, "", 0), (None, "3.0.1", 0)],
)
async def test_peer_with_another_python_minor_version_logs_one_warning(
    machine: type | None, python: str, warned: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with aegis.open(state_machine=machine) as db:
        for _ in range(2):
            db.node.on_peer_called(wire.Hello("peer", 1, 1, node="n2", python=python))
            await asyncio.sleep(0)
            await asyncio.sleep(0)

        told = [line for line in caplog.messages if "n2 runs Shop on Python 3.0.1" in line]
        assert len(told) == warned
