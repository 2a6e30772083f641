"""The command `aegis` as a real process on Windows."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from aegis_replication import sync
from aegis_replication._tools.demo.cluster import demo_cluster
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports
from aegis_replication.cli import exit_codes
from aegis_replication.cli.main import _COMMANDS, main
from aegis_replication.cli.output import shell_quote
from aegis_replication.errors import ConfigError
from tests.support.consoles import CTRL_BREAK, CTRL_C, Console
from tests.support.waiting import HUNG_SECONDS, until

AEGIS = [sys.executable, "-m", "aegis_replication"]
EVERY_BYTE = bytes(range(256)) + b"\r\n\n\x1a"


class Command(Console):
    """The command `aegis` in a hidden console of its own."""

    def __init__(self, directory: Path, words: tuple[str, ...]) -> None:
        (directory / "run.py").write_text("import runpy; runpy.run_module('aegis_replication', run_name='__main__')")
        super().__init__(directory, "command", "run.py", *words)

    def wait_for(self, text: str) -> None:
        until(text, lambda: text in self.output or self.process.poll() is not None)
        assert text in self.output, self.output

    def stop_with(self, event: int) -> int:
        self.press(event)
        return self.process.wait(HUNG_SECONDS)


@pytest.fixture
def console(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Command]]:
    (tmp_path / "temp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temp"))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    started: list[Command] = []

    def start(*words: str) -> Command:
        started.append(Command(tmp_path, words))
        return started[-1]

    yield start
    for each in started:
        each.close()


@pytest.fixture
def db(monkeypatch: pytest.MonkeyPatch) -> Iterator[sync.Client]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setenv("AEGIS_ENDPOINTS", address)
    monkeypatch.setenv("AEGIS_TIMEOUT", "60")
    monkeypatch.delenv("PYTHONIOENCODING", raising=False)
    with sync.open(listen=address, timeout=60) as opened:
        yield opened


def output_of(*words: str, piped: bytes = b"") -> bytes:
    ran = subprocess.run([*AEGIS, *words], input=piped, capture_output=True, timeout=HUNG_SECONDS, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return True
    return False


def free_block() -> int:
    """Return a port from which a demo of three nodes finds its ports free."""
    return next(
        first
        for first in range(20000 + os.getpid() % 100 * 100, 32000, 30)
        if not any(map(is_listening, range(first, first + 23)))
    )


def test_node_stops_cleanly_on_ctrl_c_and_ctrl_break_and_keeps_its_data(console, tmp_path):
    clients, peers = (f"127.0.0.1:{port}" for port in free_ports(2))
    flags = ("--name", "n1", "--data", str(tmp_path / "my data"), "--listen", clients, "--peers", f"n1={peers}")
    for count, event in enumerate((CTRL_C, CTRL_BREAK), 1):
        node = console("node", "start", *flags)
        node.wait_for("is ready")
        with sync.connect(clients, timeout=60) as db:
            assert db.increment("starts") == count

        assert node.stop_with(event) == exit_codes.OK
        assert node.output.endswith("stopped; everything acknowledged is on disk\n")


@pytest.mark.parametrize("event", [CTRL_C, CTRL_BREAK])
def test_interrupted_client_command_cleans_up(console, db, event):
    leader = console("elect", "boss", "elected", "--ttl", "3600")
    leader.wait_for("elected")

    assert leader.stop_with(event) == exit_codes.INTERRUPTED
    assert leader.output == "elected\ninterrupted\n"
    assert db.election("boss").leader() is None


def test_binary_values_and_backups_pass_through_pipes_unchanged(db, tmp_path):
    output_of("kv", "put", "k", "--file", "-", piped=EVERY_BYTE)
    assert output_of("kv", "get", "k") == EVERY_BYTE + b"\n"

    backup = output_of("backup", "-")
    output_of("restore", "-", "--data", str(tmp_path / "r1"), "--name", "n1", "--cluster", "copy", piped=backup)

    with sync.open(tmp_path / "r1", timeout=60) as restored:
        assert restored.get("k").value == EVERY_BYTE


def test_table_in_a_pipe_is_utf_8_with_line_feeds(db):
    db.put("ключ", "値")

    table = output_of("kv", "list").decode()

    assert "ключ" in table
    assert "値" in table
    assert "\r" not in table


def test_closed_pipe_ends_the_command_quietly(db):
    db.put("k", b"x" * 500_000)
    with subprocess.Popen([*AEGIS, "kv", "get", "k"], stdin=subprocess.DEVNULL, stdout=-1, stderr=-1) as process:
        process.stdout.close()

        assert (process.stderr.read(), process.wait()) == (b"", exit_codes.BROKEN_PIPE)


def test_nul_is_not_taken_for_a_terminal(db, monkeypatch):
    with open(os.devnull, "w") as nul:
        monkeypatch.setattr(sys, "stdout", nul)

        assert main(["backup", "-"]) == exit_codes.OK


def test_demo_obeys_a_second_terminal_and_ctrl_c_removes_everything(console, tmp_path, capfd):
    port = free_block()
    demo = console("demo", "--port", str(port))
    demo.wait_for("Ctrl-C stops")
    assert f'$env:AEGIS_ENDPOINTS="127.0.0.1:{port},' in demo.output

    assert main(["demo", "kill", "n1"]) == exit_codes.OK
    assert main(["demo", "start", "n1"]) == exit_codes.OK
    assert "started n1: it answers" in capfd.readouterr().err

    assert demo.stop_with(CTRL_C) == exit_codes.OK
    assert "unexpectedly" not in demo.output
    assert demo.output.endswith("stopped\n")
    assert list((tmp_path / "temp").iterdir()) == []


def test_node_of_a_killed_demo_stops_cleanly(console, tmp_path):
    demo = console("demo", "--nodes", "1", "--port", str(free_block()), "--data", str(tmp_path / "kept"), "-o", "jsonl")
    demo.wait_for("}\n")
    log = Path(json.loads(demo.output)["log"])

    demo.process.kill()

    until("the node stops", lambda: b"stopped; everything acknowledged is on disk" in log.read_bytes())


def test_terminate_stops_a_node_that_is_still_starting(tmp_path):
    with LocalProcesses(tmp_path, count=1) as cluster:
        cluster.start()

        assert cluster.nodes["n1"].terminate(HUNG_SECONDS) == exit_codes.OK


def test_demo_refuses_a_port_on_which_another_program_listens(tmp_path):
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("127.0.0.1", port := free_block()))
        other.listen()

        with pytest.raises(ConfigError, match=f"needs port {port}, which is in use"):
            demo_cluster(tmp_path, nodes=1, port=port)


@pytest.mark.parametrize(
    "command",
    [
        "lock nightly -- report",
        "verify",
        "bench kv",
        "bench failover",
        "bench shards",
        "gateway etcd",
        "demo --etcd",
        "demo --loop uvloop",
    ],
)
def test_unported_command_says_so_in_one_line(command, capfd):
    assert main(command.split()) == exit_codes.USAGE

    out, err = capfd.readouterr()
    assert (out, len(err.splitlines())) == ("", 1)
    assert "is not available on Windows: " in err


def test_node_refuses_to_notify_systemd_in_one_line(console, monkeypatch, tmp_path):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "systemd"))
    node = console("node", "start", "--data", str(tmp_path / "n1"))

    assert node.process.wait(HUNG_SECONDS) == exit_codes.USAGE
    assert node.output == "aegis: notifying systemd is not available on Windows: unset NOTIFY_SOCKET\n"


def test_every_command_has_help(capfd):
    for name in _COMMANDS:
        assert main([name, "--help"]) == exit_codes.OK
        assert f"aegis {name}" in capfd.readouterr().out


@pytest.mark.parametrize(
    ("text", "typed"),
    [
        (r"C:\shop\aegis.toml", r"C:\shop\aegis.toml"),
        (r"C:\my shop\it's", '"C:\\my shop\\it\'s"'),
        ("a,b", '"a,b"'),
        ('$a"', '"`$a`""'),
        ("a\n", '"a$([char]10)"'),
        ("", '""'),
    ],
)
def test_proposed_arguments_are_quoted_for_powershell(text, typed):
    assert shell_quote(text) == typed
