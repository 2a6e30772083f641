"""With `catch_exit`, a job's own `sys.exit()` fails that job, and requests to stop still reach the worker."""

import signal
import sys
from contextlib import nullcontext

import pytest

from aegis_replication import sync


def exit_in_a_group():
    raise BaseExceptionGroup("steps", [SystemExit(2)])


def exit_in_a_handler():
    earlier = signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, earlier)


def exit_after_a_handler():
    try:
        exit_in_a_handler()
    finally:
        sys.exit(1)


def exit_after_ctrl_c():
    try:
        raise KeyboardInterrupt
    finally:
        sys.exit(1)


STOPS = [exit_in_a_handler, exit_after_a_handler, exit_after_ctrl_c]


def test_blocking_worker_catches_only_the_jobs_own_exit():
    with sync.open(timeout=60) as db:
        for work in [sys.exit, exit_in_a_group, *STOPS]:
            (queue := db.queue(work.__name__, int, attempts=1, catch_exit=True)).put(1)

            with pytest.raises(SystemExit) if work in STOPS else nullcontext(), queue.get():
                work()

            assert queue.stats().dead == (work not in STOPS), work


@pytest.mark.parametrize("work", [exit_in_a_handler, sys.exit])
def test_error_in_the_cleanup_after_an_exit_stops_the_worker_if_a_signal_has_caused_the_exit(work):
    with sync.open(timeout=60) as db:
        (queue := db.queue("q", int, attempts=1)).put(1)

        with nullcontext() if work is sys.exit else pytest.raises(OSError, match="cleanup"), queue.get():
            try:
                work()
            finally:
                raise OSError("the cleanup has failed")

        assert queue.stats().dead == (work is sys.exit)
