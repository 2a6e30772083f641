"""The limit on the threads of storage engines that compete with the event loop for the GIL."""

import itertools
import sys
import threading

import pytest

from aegis_replication._server.runtime import gil_gate
from aegis_replication._server.runtime.gil_gate import GilGate


def count_admitted(count):
    """Start `count` tasks that don't end, and return how many pass the gate before one has asked ten times."""
    gate, done, decided, admitted = GilGate(), threading.Event(), threading.Semaphore(0), []

    def run():
        asked = itertools.count()
        gate.enter(lambda: next(asked) < 10)
        admitted.append(next(asked) <= 10)
        decided.release()
        done.wait(30)
        gate.leave()

    for _ in range(count):
        threading.Thread(target=run, daemon=True).start()
        assert decided.acquire(timeout=30)
    done.set()
    return sum(admitted)


@pytest.fixture
def contended(monkeypatch):
    monkeypatch.setattr(gil_gate, "is_gil_free", lambda *arguments: False)
    monkeypatch.setattr(gil_gate, "_cpu_clock_of", int)


@pytest.mark.parametrize(("interval", "limit"), [(0.005, 2), (0.0005, 3)])
def test_few_tasks_may_be_busy_in_python(interval, limit, contended, monkeypatch):
    ticks = itertools.count()
    monkeypatch.setattr(gil_gate, "_read_clock", lambda clock: next(ticks) // gil_gate._CLOCK_READS)
    monkeypatch.setattr(sys, "getswitchinterval", lambda: interval)

    assert count_admitted(limit + 1) == limit


@pytest.mark.parametrize("step", [0, 1], ids=["blocked", "computing"])
def test_native_calls_do_not_count_beside_a_thread_that_is_busy_in_python(step, contended, monkeypatch):
    ticks = itertools.count(0, step)
    monkeypatch.setattr(gil_gate, "_read_clock", lambda clock: next(ticks))

    assert count_admitted(6) == 6


@pytest.mark.parametrize(("sleep_seconds", "admitted"), [(0.0003, 3), (0.02, 2)])
def test_without_clocks_of_threads_the_limit_holds_while_the_gil_is_contended(sleep_seconds, admitted, monkeypatch):
    monkeypatch.setattr(gil_gate, "_cpu_clock_of", None)
    monkeypatch.setattr(gil_gate, "count_waits", lambda: None)
    monkeypatch.setattr(gil_gate, "system_time", itertools.count(0.0, sleep_seconds).__next__)
    monkeypatch.setattr(sys, "getswitchinterval", lambda: 0.005)

    assert count_admitted(3) == admitted
