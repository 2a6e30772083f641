"""A node process with `--machine`, used through the blocking API."""

import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from aegis_replication import sync
from tests.support import instance_lab
from tests.support.free_ports import addresses
from tests.support.instance_lab import Account, Notes


class Slow(sync.StateMachine):
    count: int = 0

    @sync.command
    def work(self) -> int:
        time.sleep(1.0)  # several election timeouts
        self.count += 1
        return self.count


@contextmanager
def running(command):
    with subprocess.Popen(command, cwd=Path(__file__).parents[2]) as node:
        try:
            yield
        finally:
            node.kill()


@pytest.mark.long
def test_killed_node_keeps_the_instances_of_classes_from_a_module_and_a_file(tmp_path):
    clients, peers = addresses(2)
    command = [Path(sys.executable).with_name("aegis"), "node", "start", "--name", "n1", "--data", tmp_path]
    command += ["--listen", clients, "--peers", f"n1={peers}"]
    command += ["--machine", "tests.support.instance_lab:Account", "--machine", f"{instance_lab.__file__}:Notes"]

    for count in (1, 2):
        with running(command), sync.connect(clients, timeout=60) as db:
            assert db.instance(Account, "ada").call(Account.deposit, 5) == 5 * count
            assert db.machine(Notes).write(str(count), "") == count
            assert db.instance(Account, "bob").deposit(1) == 1
            assert db.delete_instance(Account, "bob")
            assert list(db.instances(Account)) == [b"ada"]


@pytest.mark.long
def test_command_that_outlasts_the_election_timeout_takes_effect_once(tmp_path):
    ports = addresses(6)
    peers = ",".join(f"n{number}={address}" for number, address in enumerate(ports[3:]))
    with ExitStack() as stack:
        for number, clients in enumerate(ports[:3]):
            command = [Path(sys.executable).with_name("aegis"), "node", "start", "--name", f"n{number}"]
            command += ["--data", tmp_path / str(number), "--listen", clients, "--peers", peers]
            stack.enter_context(running([*command, "--machine", "tests.process.test_instance_nodes:Slow"]))
        db = stack.enter_context(sync.connect(ports[:3], timeout=120))

        assert [db.machine(Slow).work() for _ in range(3)] == [1, 2, 3]
