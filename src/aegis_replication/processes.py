"""Clusters of node processes on this machine, for `aegis demo`, `aegis bench`, `aegis verify` and tests.

All calls block: use them in scripts, not on an event loop.
"""

import atexit
import contextlib
import functools
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import msgspec

from aegis_replication import wire
from aegis_replication.client.calls import final_error
from aegis_replication.client.tokens import Login
from aegis_replication.errors import AegisError, InvalidArgument, LimitExceeded, ProtocolError, Refused, Unavailable
from aegis_replication.ids import CATALOG_GROUP, DATA_GROUP, NodeId
from aegis_replication.loop_thread import LoopThread
from aegis_replication.management import Describe, ShardOverview, encode_management
from aegis_replication.observability.rows import home_of
from aegis_replication.shard.catalog import SHARDS_MAX, Sharding
from aegis_replication.transport.kinds import (
    TransportKind,
    check_kind,
    check_not_http2,
    kind_of,
    proxy_hint,
    with_scheme,
    without_scheme,
)
from aegis_replication.transport.names import NAMES
from aegis_replication.transport.tls import Credentials, Tls, load_credentials, node_mismatch
from aegis_replication.transport.tls_layer import certified_of, explain_failure, wrap_blocking

_LOOPBACK = "127.0.0.1"
_RESERVED_MAX = 100
_reserved: deque[socket.socket] = deque()  # bound to ports of `free_ports`, so that no other program gets them
_bridges_lock = threading.Lock()


class Connection:
    """A blocking connection to a node's port for clients, with one request at a time; by gRPC to "grpc://host:port".

    `timeout` counts for the handshake as a whole, with the name lookup, and then for each request. Raises Unavailable
    when no node answers at `address`, ProtocolError when something else does, and Refused by a node of another
    `cluster`. With `tls` the connection is never plain, and Refused is also raised for either side's certificate.
    """

    def __init__(
        self,
        address: str,
        *,
        timeout: float = 5.0,
        cluster: str = "",
        tls: Tls | None = None,
        login: Login | None = None,
    ) -> None:
        credentials, certified = load_credentials(tls), None
        is_grpc = kind_of(address) == "grpc"
        self._stream: Any = None  # the relay of a gRPC stream
        self._deadline = time.monotonic() + timeout
        try:
            if is_grpc:
                self.socket, self._stream = _open_bridge(without_scheme(address), credentials, timeout)
            else:
                host, _, port = without_scheme(address).rpartition(":")
                self.socket = self._connect(NAMES.find_within(host.strip("[]"), timeout), int(port))
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        except OSError as error:
            raise Unavailable(f"no node answers at {address} ({error}): is it running there?") from None
        self._received = bytearray()
        self._request = 0
        hello = wire.Hello("client", wire.PROTOCOL_LOWEST, wire.PROTOCOL_HIGHEST, cluster)
        try:
            if is_grpc:
                certified = certified_of(self._stream.transport)
            elif credentials:
                self.socket, certified = wrap_blocking(self.socket, credentials, host.strip("[]"))
            self.socket.sendall(wire.encode_hello(hello))
            try:
                packet = self._read_packet()
            except LimitExceeded:
                check_not_http2(self._received)
                raise ProtocolError(
                    f"{address} doesn't speak as a node does: is this port the right one?" + proxy_hint(self._received)
                ) from None
            self.hello = wire.decode_hello(packet[0], packet[1:])
            if self.hello.refusal:
                raise Refused(f"{address} refused: {self.hello.refusal}")
            if credentials and (reason := node_mismatch(certified, self.hello.node or "?")):
                raise Refused(f"{address}: TLS: {reason}")
            if login and login.token:
                login.check_address(without_scheme(address))
                self.socket.sendall(login.packet_for(self.hello))
        except OSError as error:
            self.close()
            raise Unavailable(f"the node at {address} closed the connection ({self._stream_error or error})") from None
        except AegisError:
            self.close()
            raise
        self._timeout = timeout

    @property
    def _seconds_left(self) -> float:
        """Seconds until the deadline of the request that is under way."""
        return max(self._deadline - time.monotonic(), 0.001)  # a socket takes 0 for "don't wait"

    @property
    def _stream_error(self) -> str:
        """The reason why the gRPC stream has broken; "" if none has."""
        return str(self._stream.error or "") if self._stream else ""

    def _connect(self, addresses: Sequence[str], port: int) -> socket.socket:
        """Return a socket to the first address that answers. Raises OSError when none does."""
        for address in addresses[:-1]:
            with contextlib.suppress(OSError):
                return socket.create_connection((address, port), timeout=self._seconds_left / 2)
        return socket.create_connection((addresses[-1], port), timeout=self._seconds_left)

    def _read_packet(self) -> bytes:
        """Return the next packet. Raises Unavailable when none comes until the deadline."""
        while True:
            packets, _ = wire.split_packets(self._received, wire.Limits().packet_bytes)
            if packets:
                del self._received[: wire.LENGTH.size + len(packets[0])]
                return packets[0]
            self.socket.settimeout(self._seconds_left)
            try:
                data = self.socket.recv(1 << 16)
            except OSError as error:
                if isinstance(error, ssl.SSLError) and isinstance(failure := explain_failure(error), Refused):
                    raise failure from None
                raise Unavailable(f"the node gave no answer ({self._stream_error or error})") from None
            if not data:
                raise Unavailable(self._stream_error or "the node closed the connection")
            self._received += data

    def ask(
        self, kind: int, body: bytes = b"", *, group: int | None = None, timeout: float | None = None
    ) -> tuple[int, Any]:
        """Send one request to `group`, or else the home group, and return the reply's status and decoded body."""
        self.send(kind, body, group=group, timeout=timeout)
        return self.reply()

    def send(self, kind: int, body: bytes = b"", *, group: int | None = None, timeout: float | None = None) -> None:
        """Send one request as `ask` does, without waiting for its reply."""
        if group is None:
            group = CATALOG_GROUP if self.hello.is_sharded else DATA_GROUP
        seconds = self._timeout if timeout is None else timeout
        self._request += 1
        self._deadline = time.monotonic() + seconds
        self.socket.settimeout(seconds)
        self.socket.sendall(wire.encode_request(kind, group, self._request, body))

    def reply(self) -> tuple[int, Any]:
        """Return the status and decoded body of the last request's reply. Raises Unauthenticated, PermissionDenied."""
        while True:
            request, status, reply = wire.decode_reply(self._read_packet())
            if request == self._request:
                if status in (wire.UNAUTHENTICATED, wire.DENIED) and (error := final_error(status, reply)):
                    raise error
                return status, msgspec.msgpack.decode(reply)

    def close(self) -> None:
        """Close the connection."""
        self.socket.close()

    def __enter__(self) -> "Connection":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _open_bridge(address: str, credentials: Credentials | None, timeout: float) -> tuple[socket.socket, Any]:
    """Return a socket that leads to a gRPC stream to `address`, and the stream's relay. Raises OSError, or Refused."""
    from aegis_replication.transport.grpc.bridge import open_bridge

    with _bridges_lock:
        thread = _bridges_thread()
    return thread.call(open_bridge(address, credentials, timeout))


@functools.cache
def _bridges_thread() -> LoopThread:
    """Return the thread that moves the bytes of blocking connections over gRPC. The first call starts it."""
    thread = LoopThread("aegis-grpc")
    thread.start()
    return thread


def ask_status(
    address: str, *, timeout: float = 2.0, cluster: str = "", tls: Tls | None = None, login: Login | None = None
) -> dict[str, Any]:
    """Return the status of the node at `address`, as `aegis status -o json` prints it.

    Raises Unavailable when no answer comes within `timeout` seconds, and Refused by a node of another `cluster`.
    """
    deadline = time.monotonic() + timeout
    with Connection(address, timeout=timeout, cluster=cluster, tls=tls, login=login) as connection:
        status, answer = connection.ask(wire.STATUS, timeout=max(deadline - time.monotonic(), 0.001))
    if status != wire.OK or not isinstance(answer, dict):
        raise ProtocolError(f"{address} answered status {status} to a status request")
    return answer


def ask_overview(
    address: str, *, timeout: float = 5.0, cluster: str = "", tls: Tls | None = None, login: Login | None = None
) -> ShardOverview:
    """Return the shards as the catalog's leader at `address` sees them. Raises Unavailable if it doesn't say."""
    with Connection(address, timeout=timeout, cluster=cluster, tls=tls, login=login) as connection:
        status, answer = connection.ask(wire.MANAGE, encode_management(Describe()))
    if status != wire.OK:
        raise Unavailable(f"the node at {address} doesn't lead the catalog any more, or is busy: ask again")
    return msgspec.convert(answer, ShardOverview)


def local_sharding(shards: int | None, nodes: int) -> Sharding | None:
    """Return the settings that `--shards` stands for on so many local nodes. Raises InvalidArgument."""
    if shards is None:
        return None
    if not 1 <= shards <= SHARDS_MAX:
        raise InvalidArgument(
            f"--shards {shards}: give 1 to {SHARDS_MAX}, or leave it out for a cluster without shards"
        )
    return Sharding(shard_count=shards, replication_factor=min(nodes, Sharding().replication_factor))


@atexit.register
def _release_ports() -> None:
    """Close the sockets that reserve the ports of `free_ports`."""
    while _reserved:
        _reserved.pop().close()


def free_ports(count: int) -> list[int]:
    """Return ports that are free, and stay so until a hundred more were asked for.

    This process keeps a socket bound to each, so that the system gives them to no other program. Linux lets a server
    listen there all the same if it sets SO_REUSEADDR, as asyncio's servers do. On other systems the ports are free now,
    and nothing keeps them so.
    """
    sockets = [socket.socket() for _ in range(count)]
    for one in sockets:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        one.bind((_LOOPBACK, 0))
    ports = [one.getsockname()[1] for one in sockets]
    _reserved.extend(sockets)
    while len(_reserved) > (_RESERVED_MAX if sys.platform == "linux" else 0):
        _reserved.popleft().close()
    return ports


class NodeProcess:
    """One node as an operating-system process with a directory of its own."""

    def __init__(
        self,
        node: NodeId,
        directory: Path,
        *,
        client_address: str,
        peer_address: str,
        peers: Mapping[NodeId, str],
        join: str = "",
        http_address: str = "",
        options: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        launcher: Sequence[str] = (),
    ) -> None:
        self.node, self.directory = node, directory
        self.client_address, self.peer_address = client_address, peer_address
        self.peers = dict(peers)
        self.join = join  # client addresses of the cluster that the node asks to be added; "": it founds one with peers
        self.http_address = http_address  # where probes connect; "": nowhere
        self.options = list(options)
        self.environment = dict(environment or {})
        self.launcher = list(launcher) or [sys.executable, "-m", "aegis_replication.cli.main"]
        self.process: subprocess.Popen[bytes] | None = None
        self.log_path = directory.with_name(directory.name + ".log")

    def command(self) -> list[str]:
        """Return the command line that runs this node. Without an option the node goes by what its directory says."""
        peers = ",".join(f"{node}={address}" for node, address in sorted(self.peers.items()))
        return [
            *self.launcher,
            *("node", "start", "--name", self.node, "--data", str(self.directory)),
            *("--listen", self.client_address),
            *(("--peer-listen", self.peer_address) if self.peer_address else ()),
            *(("--join", self.join) if self.join else ("--peers", peers) if peers else ()),
            *(("--http", self.http_address) if self.http_address else ()),
            *self.options,
        ]

    def start(self) -> None:
        """Start the process. It serves clients a moment later."""
        assert self.process is None or self.process.poll() is not None, f"{self.node} runs already"
        self.directory.parent.mkdir(parents=True, exist_ok=True)
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self.command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**os.environ, **self.environment},
                start_new_session=True,  # a Ctrl-C in the terminal is the caller's to handle
            )

    @property
    def pid(self) -> int:
        """The number of the process."""
        assert self.process is not None, f"{self.node} was never started"
        return self.process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process was started and hasn't ended."""
        return self.process is not None and self.process.poll() is None

    def kill(self) -> None:
        """End the process as `kill -9` does, and wait until it has ended."""
        self._end(signal.SIGKILL)

    def terminate(self, timeout: float = 20.0) -> int:
        """Stop the process by SIGTERM, and return its exit code. It is killed if it doesn't stop within `timeout`."""
        return self._end(signal.SIGTERM, timeout)

    def _end(self, number: signal.Signals, timeout: float = 20.0) -> int:
        """Send a signal, wait for the end, and return the exit code; 0 if the process was never started."""
        if self.process is None:
            return 0
        if self.process.poll() is None:
            self.process.send_signal(number)
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.process.kill()
            return self.process.wait()

    def last_words(self, lines: int = 5) -> str:
        """Return the last lines of the node's log, for an error message."""
        try:
            text = self.log_path.read_text(errors="replace")
        except OSError:
            return "(no log)"
        return "\n".join(text.splitlines()[-lines:]) or "(an empty log)"

    def cpu_seconds(self) -> float:
        """Return the user and system time that the process has used (Linux)."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def resident_bytes(self) -> int:
        """Return how much memory the process uses now; 0 if it has ended, and on other systems than Linux."""
        try:
            pages = Path(f"/proc/{self.pid}/statm").read_text().split()[1]
        except OSError:
            return 0
        return int(pages) * os.sysconf("SC_PAGE_SIZE")


class LocalProcesses:
    """A cluster of node processes on this machine, called n1, n2 and so on, each with a directory below `directory`.

    `ports` are two for each node, one for clients and one for the other nodes; without them, free ones are chosen.
    `http_ports` are one for each node's probes, or none. With `sharding` the cluster has shards, and the nodes say that
    they stand on hosts of their own: n1 on h1, and so on. With `tls` the nodes require TLS, with certificates that are
    made in `directory`/certs; the attribute `tls` then holds the settings of the client "admin".
    """

    def __init__(
        self,
        directory: Path,
        *,
        count: int = 3,
        ports: Sequence[int] = (),
        http_ports: Sequence[int] = (),
        sharding: Sharding | None = None,
        tls: bool = False,
        transport: TransportKind = "tcp",
        options: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        launcher: Sequence[str] = (),
    ) -> None:
        names = [f"n{number}" for number in range(1, count + 1)]
        chosen = list(ports) or free_ports(2 * count)
        clients = {name: f"{_LOOPBACK}:{chosen[2 * i]}" for i, name in enumerate(names)}
        peers = {name: f"{_LOOPBACK}:{chosen[2 * i + 1]}" for i, name in enumerate(names)}
        http_addresses = {name: f"{_LOOPBACK}:{port}" for name, port in zip(names, http_ports)}
        self.directory, self.sharding = directory, sharding
        check_kind(transport, "--transport")
        self.transport = transport
        if transport != "tcp":
            options = [*options, "--transport", transport]
        self.tls = Tls(self._certificate("client", "admin")) if tls else None
        self.nodes = {
            name: NodeProcess(
                name,
                directory / name,
                client_address=clients[name],
                peer_address=peers[name],
                peers=peers,
                http_address=http_addresses.get(name, ""),
                options=options,
                environment={**(environment or {}), **self._shard_settings(name), **self._tls_settings(name)},
                launcher=launcher,
            )
            for name in names
        }

    def _certificate(self, role: Literal["node", "client"], name: str) -> str:
        """Issue a certificate, and return its path. The authority is made at the first call."""
        from aegis_replication.certificates import Authority

        directory = self.directory / "certs"
        authority = Authority(directory) if directory.exists() else Authority.create(directory)
        return str(authority.issue(role, name, renew=True).cert)

    def _tls_settings(self, name: NodeId) -> dict[str, str]:
        """Return the environment variable that gives the node `name` a new certificate; none without TLS."""
        return {"AEGIS_NODE__TLS_CERT": self._certificate("node", name)} if self.tls else {}

    def _shard_settings(self, name: NodeId) -> dict[str, str]:
        """Return the environment variables that tell the node `name` its host and `sharding`."""
        if self.sharding is None:
            return {}
        return {
            "AEGIS_NODE__HOST": f"h{name.removeprefix('n')}",
            "AEGIS_SHARDING__STRATEGY": self.sharding.strategy,
            "AEGIS_SHARDING__SHARD_COUNT": str(self.sharding.shard_count),
            "AEGIS_SHARDING__AUTO_REBALANCE": str(self.sharding.auto_rebalance).lower(),
            "AEGIS_SHARDING__REPLACE_AFTER": str(self.sharding.replace_after_ms),
            "AEGIS_SHARDING__SPLIT_BYTES": str(self.sharding.split_bytes),
            "AEGIS_REPLICATION__REPLICATION_FACTOR": str(self.sharding.replication_factor),
        }

    @property
    def endpoints(self) -> str:
        """The addresses of all nodes for clients, as `connect` takes them."""
        return ",".join(node.client_address for node in self.nodes.values())

    @property
    def url(self) -> str:
        """The endpoints with the scheme of the nodes' transport."""
        return f"{'aegis' if self.transport == 'tcp' else 'grpc'}://{self.endpoints}"

    def url_of(self, node: NodeProcess) -> str:
        """Return the address of one node as `Connection` takes it."""
        return with_scheme(self.transport, node.client_address)

    def add(self, name: NodeId) -> NodeProcess:
        """Add one more node, which isn't started yet. When it is, it asks the nodes that run now to add it."""
        client, peer = free_ports(2)
        any_node = next(iter(self.nodes.values()))
        node = NodeProcess(
            name,
            self.directory / name,
            client_address=f"{_LOOPBACK}:{client}",
            peer_address=f"{_LOOPBACK}:{peer}",
            peers={},
            join=",".join(each.client_address for each in self.nodes.values() if each.is_running),
            options=any_node.options,
            environment={**any_node.environment, **self._shard_settings(name), **self._tls_settings(name)},
            launcher=any_node.launcher,
        )
        self.nodes = {**self.nodes, name: node}  # a new dict, since another thread may be iterating over the old one
        return node

    def forget(self, name: NodeId) -> None:
        """Kill a node that isn't a member any more, and forget it."""
        self.nodes[name].kill()
        self.nodes = {other: node for other, node in self.nodes.items() if other != name}

    def start(self) -> None:
        """Start every node that doesn't run."""
        for node in self.nodes.values():
            if not node.is_running:
                node.start()

    def status(
        self, asked: Iterable[NodeId] | None = None, *, timeout: float = 2.0
    ) -> dict[NodeId, dict[str, Any] | None]:
        """Return the status of each node, or of those `asked`; None for one that gives no answer within `timeout`."""
        answers: dict[NodeId, dict[str, Any] | None] = {}
        nodes = self.nodes
        for name in nodes if asked is None else asked:
            node = nodes[name]
            try:
                answers[name] = (
                    ask_status(self.url_of(node), timeout=timeout, tls=self.tls) if node.is_running else None
                )
            except AegisError:
                answers[name] = None
        return answers

    def leader(self, *, timeout: float = 2.0) -> NodeId | None:
        """Return the node that says it leads in the highest term; None if none does. Each has `timeout` to answer."""
        best: tuple[int, NodeId] | None = None
        for name, answer in self.status(timeout=timeout).items():
            group = home_of(answer) if answer else None
            if group and group["role"] == "leader" and (best is None or group["term"] > best[0]):
                best = (group["term"], name)
        return best[1] if best else None

    def terms(self, asked: Iterable[NodeId] | None = None) -> dict[int, int]:
        """Return the highest term of each group on all nodes that answer, or on those `asked`."""
        replicas = [each for answer in self.status(asked).values() if answer for each in answer["groups"].items()]
        return dict(sorted((int(group), replica["term"]) for group, replica in replicas))

    def wait_leader(self, *, timeout: float = 30.0) -> NodeId:
        """Wait until a node leads, and return its name. Raises Unavailable, with the end of all logs, if none does."""
        for _ in _until(timeout):
            leader = self.leader()
            if leader is not None:
                return leader
            ended = [node for node in self.nodes.values() if node.process is not None and not node.is_running]
            if len(ended) == len(self.nodes):
                break
        raise self.with_last_words(Unavailable(f"no leader within {timeout:.0f} s"), *self.nodes)

    def wait_answering(self, name: NodeId, *, timeout: float = 30.0) -> NodeId | None:
        """Wait until a node that was started answers and follows a leader, and return the leader.

        While less than a majority of the nodes runs, nobody can lead: it returns None as soon as the node answers then.
        Raises Unavailable, with the end of the node's log, if the node ends or that takes too long.
        """
        node, said = self.nodes[name], "gave no answer"
        for _ in _until(timeout):
            if not node.is_running:
                raise self.with_last_words(Unavailable(f"{name} has ended"), name)
            answer = self.status([name])[name]
            if answer is None:
                continue
            leader: NodeId | None = home_of(answer)["leader"]
            running = sum(each.is_running for each in self.nodes.values())
            if leader is not None or 2 * running <= len(self.nodes):
                return leader
            said = "answers, and follows no leader"
        raise self.with_last_words(Unavailable(f"{name} {said} after {timeout:.0f} s"), name)

    def wait_caught_up(self, *, timeout: float = 60.0) -> None:
        """Wait until every running node has applied all its logs. Raises Unavailable if that takes too long."""
        positions: list[str] = []
        for _ in _until(timeout):
            nodes = self.nodes
            answers = {name: answer for name, answer in self.status(nodes).items() if nodes[name].is_running}
            positions = list(_lagging(answers))
            if answers and not positions:
                return
        raise Unavailable(
            f"some nodes have not caught up after {timeout:.0f} s (entries applied/in the log): {', '.join(positions)}"
        )

    def overview(self) -> ShardOverview | None:
        """Return the shards as the catalog's leader sees them; None while no leader says."""
        leader = self.leader()
        try:
            return ask_overview(self.url_of(self.nodes[leader]), tls=self.tls) if leader else None
        except Unavailable:
            return None

    def wait_at_rest(self, *, timeout: float = 120.0) -> ShardOverview:
        """Wait until the catalog's leader hears the running nodes, no shard moves, and each has its wanted leader.

        Raises Unavailable, with the end of all logs, if that takes too long.
        """
        for _ in _until(timeout, pause=0.1):
            overview = self.overview()
            running = {name for name, node in self.nodes.items() if node.is_running}
            if overview and overview.is_at_rest and running == {row.node for row in overview.nodes if row.is_answering}:
                return overview
        raise self.with_last_words(Unavailable(f"the shards aren't at rest after {timeout:.0f} s"), *self.nodes)

    def with_last_words(self, error: AegisError, *names: NodeId) -> AegisError:
        """Return `error` with a note for each of the last lines in the logs of the nodes `names`."""
        for name in names:
            error.add_note(f"the log of {name} ends with:")
            for line in self.nodes[name].last_words().splitlines():
                error.add_note(f"  {line}")
        return error

    def kill_all(self) -> None:
        """End all nodes as `kill -9` does, all at the same time."""
        for node in self.nodes.values():
            if node.process is not None and node.is_running:
                node.process.send_signal(signal.SIGKILL)
        for node in self.nodes.values():
            node.kill()

    def stop(self) -> dict[NodeId, int]:
        """Stop all nodes by SIGTERM, and return their exit codes."""
        for node in self.nodes.values():
            if node.process is not None and node.is_running:
                node.process.send_signal(signal.SIGTERM)
        return {name: node.terminate() for name, node in self.nodes.items()}

    def __enter__(self) -> "LocalProcesses":
        return self

    def __exit__(self, *_: object) -> None:
        self.kill_all()


def _lagging(answers: Mapping[NodeId, Mapping[str, Any] | None]) -> Iterator[str]:
    """Yield each node that gave no status, and the position of each replica that isn't at the end of a leader's log."""
    yield from (f"{name} gives no answer" for name, answer in answers.items() if answer is None)
    replicas = [(name, *each) for name, answer in answers.items() if answer for each in answer["groups"].items()]
    ends = dict(sorted((group, replica["last_index"]) for _, group, replica in replicas if replica["role"] == "leader"))
    for name, group, replica in replicas:
        if not replica["applied_index"] == ends.get(group) == replica["last_index"]:
            yield f"{name} {replica['applied_index']}/{replica['last_index']} of group {group}"


def _until(timeout: float, pause: float = 0.02) -> Iterator[None]:
    """Yield again and again, with a short pause between, until `timeout` seconds are over."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        yield
        time.sleep(pause)
