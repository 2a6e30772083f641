"""A client or a recovery is killed or paused at every step, and nothing is half committed or left prepared."""

import multiprocessing
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.external.postgres import stopping_client
from tests.external.postgres.stopping_client import ORDERS
from tests.support.postgres import Stores
from tests.support.waiting import until

# Each step, with the number of branches that are prepared there. The decision falls just before "before commit a".
STEPS = {
    "after begin a": 0,
    "before prepare a": 0,
    "after prepare a": 1,
    "after prepare b": 2,
    "before commit a": 2,
    "after commit a": 1,
    "after commit b": 0,
}

# Clients are forked from a process that has imported their modules, because importing takes longer than their work.
FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload([stopping_client.__name__, "pg8000", "psycopg2", "sqlalchemy.dialects.postgresql"])

pytestmark = pytest.mark.linux  # /proc shows the state of a client, which isn't a child of this process


class Client(NamedTuple):
    """A process that runs stopping_client.py, and the pipe on which it sends its outcome."""

    process: BaseProcess
    outcome: Connection

    def has_stopped(self) -> bool:
        """Return whether the process has stopped itself. Fail if it has exited."""
        assert self.process.is_alive(), "the client never reached its step"
        return "\nState:\tT" in Path(f"/proc/{self.process.pid}/status").read_text()

    def kill(self) -> None:
        """Kill the process, and wait until it has ended."""
        self.process.kill()
        self.process.join()


@contextmanager
def stopped(stores: Stores, job: str, step: str) -> Iterator[Client]:
    """Yield a client process that has stopped at `step`, and kill it at the end of the block."""
    receiver, sender = FORKS.Pipe(duplex=False)
    arguments = (sender, job, step, stores.address, stores.driver, *stores.servers)
    client = Client(FORKS.Process(target=stopping_client.send_outcome, args=arguments), receiver)
    with sender:
        client.process.start()
    with receiver:
        try:
            until(f"the client stops at {step!r}", client.has_stopped)
            yield client
        finally:
            client.kill()


def resume(client: Client) -> str:
    """Let a stopped client finish, and return its outcome."""
    os.kill(client.process.pid, signal.SIGCONT)
    return client.outcome.recv()


@pytest.mark.parametrize("step", STEPS)
def test_recovery_resolves_the_transaction_of_a_killed_client(stores: Stores, step: str) -> None:
    with stopped(stores, "order", step) as client:
        client.kill()

    report = stores.recover()

    assert len(report.committed + report.rolled_back) == STEPS[step]
    assert stores.orders() == (ORDERS if "commit" in step else [])


@pytest.mark.parametrize("step", STEPS)
def test_client_paused_during_recovery_reports_the_same_outcome(stores: Stores, step: str) -> None:
    with stopped(stores, "order", step) as client:
        stores.recover()
        assert stores.orders() == (ORDERS if "commit" in step else [])

        outcome = resume(client)

    assert (outcome, stores.orders()) == (("aborted", []) if "after prepare" in step else ("committed", ORDERS))


@pytest.mark.parametrize("stores", ["async", "pg8000"], indirect=True)
@pytest.mark.parametrize("step", ["after recover b", "before {} a", "after {} a", "after {} b"])
@pytest.mark.parametrize(("left_at", "action"), [("after prepare b", "rollback"), ("before commit a", "commit")])
class TestInterruptedRecovery:
    def test_next_recovery_completes_the_work_of_a_killed_one(
        self, stores: Stores, left_at: str, action: str, step: str
    ) -> None:
        with stopped(stores, "order", left_at), stopped(stores, "recover", step.format(action)) as recovery:
            recovery.kill()

        stores.recover()

        assert stores.orders() == (ORDERS if action == "commit" else [])

    def test_paused_recovery_agrees_with_the_client(self, stores: Stores, left_at: str, action: str, step: str) -> None:
        with stopped(stores, "order", left_at) as client, stopped(stores, "recover", step.format(action)) as recovery:
            outcome = resume(client)
            assert resume(recovery) == "complete"

        is_aborted = "rollback" in step.format(action)
        assert (outcome, stores.orders()) == (("aborted", []) if is_aborted else ("committed", ORDERS))
