"""Tests of when a node tells its service manager that it has started, on a socket of the test's own."""

import asyncio
import os
import socket
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest

from aegis_replication.cli.service_manager import ServiceManager
from tests.support import variants
from tests.support.virtual_time import run


@pytest.fixture
def listener(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as made:
        made.setblocking(False)
        yield made


def received(listener: socket.socket) -> list[str]:
    messages = []
    with suppress(BlockingIOError):
        while True:
            messages.append(listener.recv(4096).decode())
    return messages


def fake_node(checks: dict[str, str], is_catching_up: bool = False):
    return SimpleNamespace(
        readiness=lambda: checks,
        is_catching_up=is_catching_up,
        has_failed_shards="can't open" in checks.get("progress", ""),
        options=SimpleNamespace(config=SimpleNamespace(election_timeout_max_ms=300)),
    )


def messages_by_phase(listener: socket.socket, checks: dict[str, str], is_catching_up: bool) -> list[list[str]]:
    """Return the messages of the first 8 s with these checks, of the next 100 s, and after the checks have passed."""

    async def story():
        reporting = asyncio.ensure_future(ServiceManager().report_start(lambda: fake_node(checks, is_catching_up)))
        phases = []
        for seconds in (8, 100):
            await asyncio.sleep(seconds)
            phases.append(received(listener))
        checks.clear()
        await reporting
        return [*phases, received(listener)]

    listener.bind("notify")
    return run(story())


@variants.quick("loading")
@pytest.mark.parametrize("check", ["loading", "applied"])
def test_start_lasts_as_long_as_the_node_loads_or_catches_up(listener, check):
    assert messages_by_phase(listener, {check: "busy"}, True) == [
        ["STATUS=not ready: busy\n"],
        [],
        ["STATUS=ready\nREADY=1\n"],
    ]


def test_start_ends_as_soon_as_a_replica_is_stalled(listener):
    assert messages_by_phase(listener, {"progress": "no room"}, True)[0] == ["STATUS=not ready: no room\nREADY=1\n"]


def test_start_lasts_as_long_as_the_node_cannot_open_most_of_its_shards(listener):
    assert messages_by_phase(listener, {"progress": "can't open 2 of its 2 shards"}, False) == [
        ["STATUS=not ready: can't open 2 of its 2 shards\n"],
        [],
        ["STATUS=ready\nREADY=1\n"],
    ]


@variants.quick("member")
@pytest.mark.parametrize("check", ["leader", "member", "applied"])
def test_start_ends_if_the_node_waits_in_vain(listener, check):
    assert messages_by_phase(listener, {check: "two\nlines"}, False) == [
        ["STATUS=not ready: two lines\n"],
        ["STATUS=not ready: two lines\nREADY=1\n"],
        ["STATUS=ready\nREADY=1\n"],
    ]


def test_failed_notification_is_logged_once_and_repeated(listener, caplog):
    async def story():
        asyncio.get_running_loop().call_later(5, listener.bind, "notify")
        await ServiceManager().report_start(lambda: fake_node({}))

    run(story())

    assert received(listener) == ["STATUS=ready\nREADY=1\n"]
    assert len(caplog.messages) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
def test_abstract_socket_is_notified_and_hidden_from_child_processes(listener, monkeypatch):
    listener.bind("")  # the system chooses a name
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{listener.getsockname()[1:].decode()}")

    run(ServiceManager().report_start(lambda: fake_node({})))

    assert received(listener) == ["STATUS=ready\nREADY=1\n"]
    assert "NOTIFY_SOCKET" not in os.environ
