"""The servers that the benchmarks compare with: etcd, NATS and Redis, durable, on free loopback ports.

The programs are taken from PATH. A context manager starts the servers, waits until they accept writes, and kills them:

    if Etcd.is_installed():
        with tempfile.TemporaryDirectory() as directory, Etcd(Path(directory)) as etcd:
            host, port = etcd.host_and_port()
"""

import json
import os
import re
import shutil
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, ClassVar, Self

from aegis_replication._tools.harness.processes import free_ports
from helpers.usage import cpu_seconds

HOST = "127.0.0.1"
START_SECONDS_MAX = 300.0


class Servers(ABC):
    """A group of server processes whose data and log are in `directory`."""

    program: ClassVar[str]

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.processes: list[subprocess.Popen[bytes]] = []

    @classmethod
    def is_installed(cls) -> bool:
        """Return whether the program is on PATH."""
        return shutil.which(cls.program) is not None

    @classmethod
    def version(cls) -> str:
        """Return the version number of the program."""
        output = subprocess.run([cls.program, "--version"], check=True, capture_output=True, text=True).stdout
        return re.findall(r"\d+\.\d+\.\d+", output)[0]

    @abstractmethod
    def arguments(self) -> list[list[str]]:
        """Return the command-line arguments of each process."""

    @abstractmethod
    def host_and_port(self) -> tuple[str, int]:
        """Return the address of the server that accepts writes. Raises OSError if there is none yet."""

    def start(self) -> None:
        """Start the servers, and wait until one accepts writes. After `kill`, the servers recover their data."""
        self.directory.mkdir(parents=True, exist_ok=True)
        log_path = self.directory / "servers.log"
        environment = {"PATH": os.environ["PATH"]}  # without ETCD_* variables, which would change the settings
        with log_path.open("ab") as log:
            for arguments in self.arguments():
                command = [self.program, *arguments]
                self.processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=environment))
        deadline = time.monotonic() + START_SECONDS_MAX
        while time.monotonic() < deadline and all(process.poll() is None for process in self.processes):
            with suppress(OSError):
                self.host_and_port()
                return
            time.sleep(0.02)
        raise SystemExit(f"{self.program} did not start. Its log ends with:\n{log_path.read_text()[-2000:]}")

    def kill(self) -> None:
        """End all servers at once, as `kill -9` does."""
        for process in self.processes:
            process.kill()
        while self.processes:
            self.processes.pop().wait()

    @property
    def pids(self) -> list[int]:
        """The process ids of the servers."""
        return [process.pid for process in self.processes]

    def cpu_seconds(self) -> float:
        """Return the CPU time that all servers together have used."""
        return sum(map(cpu_seconds, self.pids))

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()


class Etcd(Servers):
    """Three etcd nodes. The settings are etcd's defaults, except for higher limits on database and transaction size."""

    program = "etcd"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.ports, self._peer_ports = free_ports(3), free_ports(3)

    def arguments(self) -> list[list[str]]:
        peers = {f"e{number}": f"http://{HOST}:{port}" for number, port in enumerate(self._peer_ports, 1)}
        return [
            [
                *("--name", name, "--data-dir", str(self.directory / name), "--log-level", "error"),
                *("--listen-client-urls", f"http://{HOST}:{port}", "--advertise-client-urls", f"http://{HOST}:{port}"),
                *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
                *("--initial-cluster", ",".join(map("=".join, peers.items()))),
                *("--quota-backend-bytes", str(8 << 30), "--max-txn-ops", "10000"),
            ]
            for (name, peer), port in zip(peers.items(), self.ports)
        ]

    def host_and_port(self) -> tuple[str, int]:
        for port in self.ports:
            status = self._status(port)
            if "leader" in status and status["leader"] == status["header"]["member_id"]:
                return HOST, port
        raise ConnectionError("etcd has no leader")

    def raft_position(self) -> tuple[int, int]:
        """Return the leader's term and commit index."""
        status = self._status(self.host_and_port()[1])
        return int(status["raftTerm"]), int(status["raftIndex"])

    @staticmethod
    def _status(port: int) -> dict[str, Any]:
        """Return the status of one node, or an empty dict if the node doesn't answer."""
        return ask_json(port, "POST", "/v3/maintenance/status", b"{}")


class Nats(Servers):
    """Three JetStream servers that flush each write (`sync_interval: always`), named by their client ports."""

    program = "nats-server"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.ports, self._peer_ports, self._monitor_ports = free_ports(3), free_ports(3), free_ports(3)

    def arguments(self) -> list[list[str]]:
        routes = [f"nats://{HOST}:{port}" for port in self._peer_ports]
        arguments = []
        for port, peer_port, monitor_port in zip(self.ports, self._peer_ports, self._monitor_ports):
            settings = {
                "server_name": str(port),
                "listen": f"{HOST}:{port}",
                "http": f"{HOST}:{monitor_port}",
                "jetstream": {"store_dir": str(self.directory / str(port)), "sync_interval": "always"},
                "cluster": {"name": "bench", "listen": f"{HOST}:{peer_port}", "routes": routes},
            }
            path = self.directory / f"{port}.conf"  # `sync_interval` has no flag
            path.write_text(json.dumps(settings, indent=1))
            arguments.append(["--config", str(path)])
        return arguments

    def host_and_port(self) -> tuple[str, int]:
        leaders = {ask_json(port, "GET", "/jsz").get("meta_cluster", {}).get("leader") for port in self._monitor_ports}
        if len(leaders) > 1 or not (leader := leaders.pop()):
            raise ConnectionError("JetStream has no leader")
        return HOST, int(leader)


class Redis(Servers):
    """One Redis server that flushes each write before it replies (`appendfsync always`). It has no replica."""

    program = "redis-server"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        [self.port] = free_ports(1)

    def arguments(self) -> list[list[str]]:
        address = ["--bind", HOST, "--port", str(self.port)]
        return [
            [*address, "--dir", str(self.directory), "--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        ]

    def host_and_port(self) -> tuple[str, int]:
        with socket.create_connection((HOST, self.port), timeout=10) as connection:
            connection.sendall(b"PING\r\n")
            if not connection.recv(100).startswith(b"+PONG"):
                raise ConnectionError("Redis is loading its data")
        return HOST, self.port


def ask_json(port: int, method: str, path: str, body: bytes | None = None) -> dict[str, Any]:
    """Return a local server's answer to an HTTP request, or an empty dict if it doesn't answer."""
    with closing(HTTPConnection(HOST, port, timeout=10)) as connection, suppress(OSError, HTTPException, ValueError):
        connection.request(method, path, body)
        return json.load(connection.getresponse())
    return {}
