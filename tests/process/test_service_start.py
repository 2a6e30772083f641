"""A node as a service: it reports its readiness, and handles signals that arrive while it is imported."""

import os
import signal
import socket
import subprocess
import sys
import tomllib
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import variants
from tests.support.free_ports import NOBODY

HUNG_SECONDS = 60.0
ROOT = Path(__file__).parents[2]
MODULE, FUNCTION = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]["aegis"].split(":")
PROGRAM = f"""
import os, sys
number = int(sys.argv.pop(1))
sys.addaudithook(lambda event, values: event == "import" and values[0] == "msgspec" and os.kill(os.getpid(), number))
from {MODULE} import {FUNCTION}
sys.exit({FUNCTION}())
"""
START = ("node", "start", "--name", "n1", "--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0")


@contextmanager
def service(early_signal: int, *words: str, prelude: str = "", data: str = "memory"):
    """Yield a node that gets a signal during its first imports, and the socket that it notifies."""
    Path("notify").unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("notify")
        listener.settimeout(HUNG_SECONDS)
        command = [sys.executable, "-c", prelude + PROGRAM, str(int(early_signal)), *START, "--data", data]
        command += ["--peers", f"n1={NOBODY}", *words]
        environment = os.environ | {"NOTIFY_SOCKET": "notify"}
        with subprocess.Popen(
            command, env=environment, stderr=subprocess.PIPE, text=True, start_new_session=True
        ) as node:
            try:
                yield node, listener
            finally:
                node.kill()


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short


@pytest.mark.long
def test_node_survives_an_early_sighup_and_reports_that_it_is_ready():
    assert "\nType=notify\n" in (ROOT / "deploy/systemd/aegis.service").read_text()

    with service(signal.SIGHUP) as (node, listener):
        while b"READY=1" not in (message := listener.recv(4096)):
            pass
        node.terminate()

        assert message == b"STATUS=ready\nREADY=1\n"
        assert node.wait(HUNG_SECONDS) == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, *variants.long(signal.SIGINT)])
def test_early_signal_stops_a_node_in_order(number):
    with service(number) as (node, _):
        assert node.communicate(timeout=HUNG_SECONDS)[1] == "aegis: stopped before the node was ready\n"
        assert node.returncode == 0


@pytest.mark.long
@pytest.mark.variant
def test_node_with_a_bad_file_fails_without_reporting_a_start():
    Path("aegis.toml").write_text("tsl = 1")

    with service(0, "--config", "aegis.toml") as (node, listener):
        assert node.wait(HUNG_SECONDS) != 0
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.recv(4096)


@pytest.mark.long
def test_sigterm_that_the_caller_has_held_back_stops_a_node():
    prelude = "import signal as s; s.pthread_sigmask(s.SIG_BLOCK, [s.SIGTERM]); s.raise_signal(s.SIGTERM)"

    with service(0, prelude=prelude) as (node, _):
        assert node.wait(HUNG_SECONDS) == 0


@pytest.mark.long
def test_signal_during_the_exit_of_an_unready_node_changes_nothing():
    prelude = "import atexit, signal; atexit.register(signal.raise_signal, signal.SIGTERM)"

    with service(signal.SIGTERM, prelude=prelude) as (node, _):
        assert node.communicate(timeout=HUNG_SECONDS)[1] == "aegis: stopped before the node was ready\n"
        assert node.returncode == 0


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
def test_root_returns_the_files_of_another_users_node_but_keeps_its_own():
    def owners_after_a_run() -> set[int]:
        with service(0, data="data") as (node, listener):
            listener.recv(4096)
            node.terminate()
            assert node.wait(HUNG_SECONDS) == 0
        return {path.stat().st_uid for path in Path("data").rglob("*")}

    Path("data").mkdir()
    os.chown("data", 4321, 4321)
    assert owners_after_a_run() == {0}

    os.chown("data/identity", 4321, 4321)
    assert owners_after_a_run() == {4321}
