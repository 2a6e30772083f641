"""The limit on the threads of storage engines that compete with the event loop for the GIL."""

import sys
import threading

import pytest

from aegis_replication._server.runtime.gil_gate import GilGate, count_competitors


@pytest.mark.parametrize(("interval", "limit"), [(0.005, 2), (0.0005, 6)])
def test_the_limit_follows_the_switch_interval(interval, limit, monkeypatch):
    monkeypatch.setattr(sys, "getswitchinterval", lambda: interval)

    assert GilGate().limit == limit


def test_tasks_that_leave_the_gil_alone_are_not_limited():
    gate, patience = GilGate(lambda: 1.0), iter(range(1, 1000))

    for _ in range(20):
        gate.enter(lambda: bool(next(patience)))

    assert next(patience) < 200


@pytest.mark.parametrize("end", ["leave", "stop"])
def test_a_task_waits_while_the_limit_is_busy_in_python(end):
    measured, stopped = threading.Semaphore(0), threading.Event()
    gate = GilGate(lambda: measured.release() or gate.limit)
    for _ in range(gate.limit):
        gate.enter(lambda: True)
    (waiter := threading.Thread(target=gate.enter, args=(lambda: not stopped.is_set(),), daemon=True)).start()
    assert all(measured.acquire(timeout=30) for _ in range(10))

    gate.leave() if end == "leave" else stopped.set()

    waiter.join(30)
    assert not waiter.is_alive()


@pytest.mark.skipif(not getattr(sys, "_is_gil_enabled", lambda: True)(), reason="needs the GIL")
def test_a_thread_that_is_busy_in_python_is_noticed():
    done = threading.Event()

    def spin():
        while not done.is_set():
            pass

    threading.Thread(target=spin, daemon=True).start()
    is_noticed = any(round(count_competitors()) for _ in range(10_000))
    done.set()

    assert is_noticed
