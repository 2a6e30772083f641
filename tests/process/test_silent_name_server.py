"""Tests that commands and nodes respond and exit while a DNS lookup hangs."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cli import exit_codes
from tests.support import steady_time, variants
from tests.support.free_ports import NOBODY

HUNG_SECONDS = 60.0

AEGIS = """
import socket, time

def getaddrinfo(host, *args, _system=socket.getaddrinfo, **options):
    if str(host).endswith(".silent"):
        time.sleep(3600)
    return _system(host, *args, **options)

socket.getaddrinfo = getaddrinfo
from aegis_replication.cli.main import main
raise SystemExit(main())
"""


@variants.quick("words0-3")
@pytest.mark.parametrize(
    ("words", "code"), [(["kv", "put", "key", "value"], exit_codes.UNAVAILABLE), (["status"], exit_codes.UNHEALTHY)]
)
def test_command_times_out_during_a_hung_dns_lookup(words: list[str], code: int, tmp_path: Path) -> None:
    """The cause is known only after a second. On the real clock, a short stall would let the timeout come first."""
    (program := tmp_path / "program.py").write_text(AEGIS)
    command = [sys.executable, steady_time.__file__, program, *words]
    command += ["--endpoints", "n1.silent:7480", "--timeout", "1.2"]

    done = subprocess.run(command, capture_output=True, text=True, timeout=HUNG_SECONDS)

    assert done.returncode == code
    assert "the DNS lookup of n1.silent timed out" in done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_sigterm_stops_a_node_that_is_resolving_its_peers(loop: str, tmp_path: Path) -> None:
    clients, peers = free_ports(2)
    words = ["node", "start", "--name", "n1", "--data", str(tmp_path), "--listen", f"127.0.0.1:{clients}", "--insecure"]
    words += ["--peers", f"n1=127.0.0.1:{peers},n2=n2.silent:1,n3=n3.silent:1", "--loop", loop]
    with subprocess.Popen([sys.executable, "-c", AEGIS, *words], stderr=subprocess.PIPE, text=True) as node:
        assert node.stderr is not None
        while "is ready" not in (line := node.stderr.readline()):
            assert line, "ended before it was ready"

        node.send_signal(signal.SIGTERM)

        assert node.wait(HUNG_SECONDS) == exit_codes.OK


@pytest.mark.long
def test_sigterm_stops_a_node_that_is_resolving_its_own_address(tmp_path: Path) -> None:
    words = ["node", "start", "--name", "n1", "--data", str(tmp_path / "n1"), "--listen", "n1.silent:7480"]
    words += ["--peers", f"n1={NOBODY}", "--insecure"]
    with subprocess.Popen([sys.executable, "-c", AEGIS, *words], stderr=subprocess.PIPE, text=True) as node:
        assert node.stderr is not None
        assert "insecure" in node.stderr.readline()

        node.send_signal(signal.SIGTERM)

        assert node.wait(HUNG_SECONDS) == exit_codes.OK
        assert "stopped before it was ready" in node.stderr.read()
