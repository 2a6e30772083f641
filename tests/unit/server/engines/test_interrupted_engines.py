"""Work of an engine or machine that is cut short: by a signal, by the exit of the process, or by its reader."""

import asyncio
import io
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from aegis_replication._base.timed_thread import TimedThread
from aegis_replication._core.replica.effects import MachineTask, Purpose
from aegis_replication._server.runtime.machine_threads import MachineThreads
from aegis_replication._server.runtime.task_queue import TaskQueue
from aegis_replication.cli import launcher
from aegis_replication.state_machine.own import OwnMachine


async def test_task_is_delivered_after_a_signal_handler_has_raised(monkeypatch):
    def interrupt(queue):
        monkeypatch.undo()
        raise TimeoutError

    machine, done = SimpleNamespace(readers=0, is_stopping=False, close=lambda: None), asyncio.Queue()
    threads = MachineThreads("n1", asyncio.get_running_loop(), done.put_nowait)
    threads.begin(MachineTask(1, machine, "writer", Purpose.COMMAND, lambda: 7))
    monkeypatch.setattr(TaskQueue, "wake_one", interrupt)

    with pytest.raises(TimeoutError):
        threads._wake_lanes()

    assert [event.result() for event in await asyncio.wait_for(done.get(), 30)] == [7]
    await threads.close()


@pytest.mark.parametrize(("thread", "expected"), [(TimedThread, [3]), (threading.Thread, [])])
def test_node_skips_finalization_only_beside_a_thread_of_an_engine(monkeypatch, thread, expected):
    handlers, codes = [], []
    monkeypatch.setattr("sys.argv", ["aegis", "node", "start"])
    monkeypatch.setattr("aegis_replication.cli.main.main", lambda on_handlers_set: 3)
    fake = Mock(register=handlers.append, _exit=codes.append, enumerate=lambda: [thread()])
    for name in ("atexit", "hold_signals", "os", "signal", "threading"):
        monkeypatch.setattr(launcher, name, fake)

    launcher.launch()
    handlers.pop()()

    assert codes == expected


def test_abandoned_pieces_are_closed():
    source = io.BytesIO(b"first\nsecond\n")
    pieces = OwnMachine(SimpleNamespace(handlers={}, freeze=lambda: source)).freeze()
    next(pieces)

    pieces.close()

    assert source.closed
