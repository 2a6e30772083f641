"""A client or a recovery is killed or paused at every step, and nothing is half committed or left prepared."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.postgres.stopping_client import ORDERS
from tests.support.postgres import Stores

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


@contextmanager
def stopped(stores: Stores, job: str, step: str) -> Iterator[subprocess.Popen[str]]:
    """Yield a client process that has stopped at `step`, and kill it at the end of the block."""
    command = [sys.executable, "-m", "tests.postgres.stopping_client", job, step, stores.address, stores.driver]
    root = Path(__file__).parents[2]
    with subprocess.Popen([*command, *stores.servers], cwd=root, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1]), f"the client never reached {step!r}"
            yield process
        finally:
            process.kill()


def resume(process: subprocess.Popen[str]) -> str:
    """Let a stopped client finish, and return its outcome."""
    process.send_signal(signal.SIGCONT)
    return process.communicate()[0]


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
