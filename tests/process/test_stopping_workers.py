"""The workers that the guides show are stopped as systemd does it: all processes get SIGTERM at once."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from aegis_replication import sync
from tests.support.shared_nodes import no_node_left, node_of
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="uses /proc")


def snippets_of(page):
    """Return the snippets of a guide that handle a signal."""
    text = (Path(__file__).parents[2] / "docs/how-to" / page).read_text()
    return [each for each in re.findall(r"```python.*?\n(.*?)```", text, re.DOTALL) if "import signal" in each]


POOL, BLOCKING, ASYNC = snippets_of("queues.md")  # a further one needs a test too
[WEB] = snippets_of("web-frameworks.md")

# What the guide defines in earlier snippets. Its work reports that it has begun, and lasts until the input ends.
PROLOGUE = """
import asyncio, os, select
from dataclasses import dataclass
import aegis_replication as aegis

@dataclass
class Mail:
    to: str

def print(*words, flush=False):
    os.write(1, b"working\\n")
    while not select.select([0], [], [], 1)[0]:  # an endless wait can miss the signal
        pass

async def send(message):
    os.write(1, b"working\\n")
    await asyncio.Event().wait()
"""
# The project of the web worker, which never closes its client.
PROJECT = """
import sys
from unittest.mock import Mock
from aegis_replication import sync
sys.modules.update(django=Mock(), accounts=Mock(welcomes=sync.open("data", shared=True).queue("mail", Mail)))
"""


@pytest.fixture
def directory(tmp_path):
    with no_node_left(tmp_path / "data") as directory:
        with sync.open(directory) as db:
            db.queue("mail", dict[str, str]).put({"to": "ada"}, id="ada")
        yield directory


@contextmanager
def start(directory, snippet):
    """Yield the process of a worker that is in the block of its job, and kill it if it outlasts the test."""
    snippet = snippet.replace('sync.connect("127.0.0.1:7480")', 'sync.open("data", shared=True)')
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "start_new_session": True}
    with subprocess.Popen([sys.executable, "-c", PROLOGUE + snippet], cwd=directory.parent, **options) as worker:
        try:
            assert worker.stdout.readline() == b"working\n"
            yield worker
        finally:
            worker.kill()


def terminate(worker, directory):
    os.kill(node_of(directory), signal.SIGTERM)  # it has a process group of its own
    os.killpg(worker.pid, signal.SIGTERM)


def jobs_left(directory):
    with sync.open(directory, shared=True) as db:
        return [(each.state, each.attempts) for each in db.queue("mail", dict[str, str]).jobs()]


@pytest.mark.parametrize(
    "snippet",
    [BLOCKING, pytest.param(ASYNC, marks=pytest.mark.long), pytest.param(PROJECT + WEB, marks=pytest.mark.long)],
    ids=["blocking", "async", "web"],
)
def test_interrupted_worker_returns_its_job_without_an_attempt(directory, snippet):
    with start(directory, snippet) as worker:
        terminate(worker, directory)
        assert worker.wait(HUNG_SECONDS) == 0

    assert jobs_left(directory) == [("waiting", 0)]


@pytest.mark.long
def test_worker_with_a_stop_flag_finishes_its_job(directory):
    with start(directory, POOL) as worker:
        terminate(worker, directory)
        worker.communicate(timeout=HUNG_SECONDS)

    assert (worker.returncode, jobs_left(directory)) == (0, [])


# Like a signal that arrives just before a wait, one that another thread receives doesn't wake the main thread.
UNWOKEN = """
import signal, threading
threading.Thread(target=threading.Event().wait, daemon=True).start()
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
"""


@pytest.mark.long
@pytest.mark.parametrize("snippet", [BLOCKING, POOL], ids=["blocking", "pool"])
def test_idle_worker_stops_at_a_signal_that_interrupts_no_wait(directory, snippet):
    with start(directory, UNWOKEN + snippet) as worker:
        worker.stdin.close()
        until("the job is done", lambda: not jobs_left(directory))
        worker.send_signal(signal.SIGTERM)

        assert worker.wait(HUNG_SECONDS) == 0


SOCKET_WAIT = """
import socket, sys
from aegis_replication._base.system.waiting import READABLE, wait_for_socket
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
pair = socket.socketpair()
os.write(1, b"working\\n")
wait_for_socket(pair[0], READABLE, 3600)
"""


@pytest.mark.long
def test_wait_for_a_reply_ends_at_a_signal_that_does_not_interrupt_it(tmp_path):
    with start(tmp_path / "data", UNWOKEN + SOCKET_WAIT) as caller:
        until("the caller waits", lambda: "sleeping" in Path(f"/proc/{caller.pid}/status").read_text())
        caller.send_signal(signal.SIGTERM)

        assert caller.wait(HUNG_SECONDS) == 0
