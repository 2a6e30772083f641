"""When a client starts the node of a shared directory, and what it makes of a failed start. No real node runs."""

import asyncio
import json
import shlex
import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._base.shared_files import ORDER_VARIABLE, Answer, SharedFiles
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.sharing import dialer, succession
from aegis_replication._client.sharing.dialer import SharedDialer
from aegis_replication._client.sharing.wishes import ClassPlace, Code, Wishes
from aegis_replication._server.shared_node import SharedNode
from aegis_replication.errors import ConfigError, DirectoryInUse, NodeFailed, StorageError, Unavailable
from aegis_replication.log import FORMAT_HIGHEST, FORMAT_PREVIOUS
from tests.support import variants


def process(opened, *classes):
    places = {name: ClassPlace(f"shop:{name}", "/") for name in classes}
    return Wishes(code=Code(classes=places, opened_ns=opened), opened_ns=opened)


def answer_of(wishes, **state):
    return Answer(wishes=msgspec.to_builtins(wishes), node=1, **{"format_highest": FORMAT_HIGHEST} | state)


class FakeNodes:
    """The running node gives `answer`. A start raises `error`, or else replaces that node."""

    def __init__(self):
        self.answer, self.error, self.has_taken_over = None, None, False
        self.orders, self.now = [], 0.0

    def launch(self, files, order, start_lock):
        self.orders.append(order)
        return self

    async def wait_ready(self):
        if self.error is not None:
            raise self.error
        self.answer = answer_of(self.orders[-1].wishes)


@pytest.fixture
def nodes(monkeypatch):
    fake = FakeNodes()
    monkeypatch.setattr(SharedFiles, "ask", lambda files, *request: fake.answer)
    monkeypatch.setattr(dialer, "Launch", fake.launch)
    monkeypatch.setattr(dialer, "time", SimpleNamespace(monotonic=lambda: fake.now))
    return fake


async def test_node_reads_the_end_of_the_last_connection_before_it_decides_to_stay():
    node = SimpleNamespace(_port=SimpleNamespace(open_connections=1), _stop=asyncio.Event(), _must_make_way=False)
    node._guests, reader, writer = {}, asyncio.StreamReader(), Mock()
    reader.feed_data(b"stop-if-unused\n")
    asyncio.get_running_loop().call_soon(setattr, node._port, "open_connections", 0)

    await SharedNode._answer(node, reader, writer)

    assert json.loads(writer.write.call_args.args[0])["is_stopping"]


async def test_stalled_node_is_not_replaced(nodes, tmp_path):
    nodes.answer = Answer(is_stalled=True)

    with pytest.raises(Unavailable, match="paused or overloaded"):
        await SharedDialer(tmp_path, process(1, "Till")).ensure_node()

    assert not nodes.orders


async def test_stopping_node_gets_a_successor(nodes, tmp_path):
    nodes.answer = answer_of(process(1), is_stopping=True)

    await SharedDialer(tmp_path, process(1)).ensure_node()

    assert len(nodes.orders) == 1


async def test_directory_that_has_vanished_is_not_created_again(nodes, tmp_path):
    client, nodes.answer = SharedDialer(tmp_path / "data", process(1)), answer_of(process(1))
    await client.ensure_node()
    nodes.answer = None

    with pytest.raises(StorageError, match="removed or replaced while it was in use"):
        await client.ensure_node()

    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(("has_taken_over", "pause"), [(False, 1), (True, 60)])
async def test_failed_start_is_repeated_only_after_a_pause(nodes, tmp_path, has_taken_over, pause):
    nodes.answer, nodes.error, nodes.has_taken_over = answer_of(process(1)), ConfigError("broken"), has_taken_over
    client, starts = SharedDialer(tmp_path, process(2, "Till")), []

    for now in (0, pause - 0.1, pause):
        nodes.now = now
        with pytest.raises(ConfigError, match="broken"):
            await client.ensure_node()
        starts.append(len(nodes.orders))

    assert starts == [1, 1, 2]


async def test_older_process_tries_once_to_add_a_class_that_a_rollback_has_removed(nodes, tmp_path, monkeypatch):
    monkeypatch.setattr(succession, "are_own", lambda _: True)
    nodes.answer, nodes.error = answer_of(process(2, "Till")), ConfigError("the node can't import Cart")
    client = SharedDialer(tmp_path, process(1, "Till", "Cart"))

    await client.ensure_node()
    await client.ensure_node()

    assert [order.required for order in nodes.orders] == [("Till", "Cart")]


async def test_close_fails_a_call_that_waits_for_the_start(nodes, tmp_path):
    client, nodes.wait_ready = SharedDialer(tmp_path, process(1)), asyncio.Event().wait
    waiting = asyncio.create_task(client.ensure_node())
    await asyncio.sleep(0)

    await client.leave()

    with pytest.raises(Unavailable, match="is closed"):
        await waiting


async def test_process_of_the_node_may_not_use_its_own_directory(nodes, tmp_path, monkeypatch):
    monkeypatch.setenv(ORDER_VARIABLE, json.dumps({"root": str(tmp_path)}))

    with pytest.raises(ConfigError, match="can't use its own database"):
        await SharedDialer(tmp_path, process(1)).ensure_node()
    await SharedDialer(tmp_path / "other", process(1)).ensure_node()

    assert [order.root for order in nodes.orders] == [str(tmp_path / "other")]


@pytest.mark.parametrize("last", ["no answer in time", "the node has ended"])
async def test_call_that_times_out_names_the_failed_start_once(nodes, tmp_path, monkeypatch, last):
    monkeypatch.setattr(Dispatcher, "route", AsyncMock(side_effect=Unavailable(last)))
    db, nodes.error = aegis.open(tmp_path, shared=True), Unavailable("the node has ended")

    with pytest.raises(Unavailable, match=last) as raised:
        await db.start()
    await db.close()

    assert str(raised.value).count("the node has ended") == 1


async def test_callers_get_no_sockets_of_their_own_under_gevent(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "gevent.monkey", None)

        assert await SharedDialer(tmp_path, process(1)).open_channel(Mock(), Mock(), 1) is None


@pytest.mark.posix("a shell script stands in for Python")
@variants.quick(
    '+["Config-Unavailable-has ended while it started',
    '+["ConfigError", "why"]\\n-ConfigError-^why$',
    '["KeyError", "why"]\\n-NodeFailed-^why$',
)
@pytest.mark.parametrize(
    ("report", "error", "text"),
    [
        ("", Unavailable, "has ended while it started: see .*node.log"),
        ('+["Config', Unavailable, "has ended while it started"),
        ('+["ConfigError", "why"]\n', ConfigError, "^why$"),
        ('["DirectoryInUse", "why"]\n', DirectoryInUse, "^why$"),
        ('["CorruptRecord", "why"]\n', StorageError, "^why$"),
        ('["KeyError", "why"]\n', NodeFailed, "^why$"),
    ],
)
async def test_start_raises_the_error_that_the_process_reports(tmp_path, report, error, text):
    python = tmp_path / "python"  # it removes itself, so a second start raises another error
    python.write_text(f'#!/bin/sh\nrm "$0"\nprintf %s {shlex.quote(report)} >&3\n')
    python.chmod(0o700)

    with pytest.raises(error, match=text):
        await SharedDialer(tmp_path / "data", Wishes(code=Code(str(python)))).ensure_node()


@pytest.mark.posix("a shell script stands in for Python")
async def test_start_that_ends_without_a_report_raises_the_last_error_of_the_process(tmp_path):
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\nprintf 'Traceback\\n  File x\\nImportError: no msgspec\\n' >&2\n")
    python.chmod(0o700)

    with pytest.raises(Unavailable, match=r"while it started \(ImportError: no msgspec\)"):
        await SharedDialer(tmp_path / "data", Wishes(code=Code(str(python)))).ensure_node()


async def test_silence_during_a_start_is_explained_by_the_last_failure(nodes, tmp_path):
    client, nodes.error = SharedDialer(tmp_path, process(1)), ConfigError("no module rates")
    with pytest.raises(ConfigError):
        await client.ensure_node()

    assert "no module rates" in client.explain_silence()


async def test_node_of_an_old_entry_format_is_replaced_once_its_programs_have_ended(nodes, tmp_path, monkeypatch):
    nodes.answer = answer_of(process(1), format_highest=FORMAT_PREVIOUS - 1)
    monkeypatch.setattr(SharedFiles, "stop", Mock(return_value=Answer(is_stopping=True)))

    await SharedDialer(tmp_path, process(1)).ensure_node()

    assert len(nodes.orders) == 1


async def test_node_of_an_old_entry_format_is_left_to_the_programs_that_use_it(nodes, tmp_path, monkeypatch):
    nodes.answer = answer_of(process(1), format_highest=FORMAT_PREVIOUS - 1)
    monkeypatch.setattr(SharedFiles, "stop", Mock(return_value=nodes.answer))

    with pytest.raises(aegis.IncompatibleVersion, match="stop them all, and start them with this release"):
        await SharedDialer(tmp_path, process(1)).ensure_node()

    assert not nodes.orders
