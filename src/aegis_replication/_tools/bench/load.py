"""A closed-loop load generator: one process, raw sockets, no task per client.

Run as `python -m aegis_replication._tools.bench.load` with a msgpack LoadPlan on standard input; it prints a msgpack
LoadResult.
Every client has its own keys, a connection to each leader and a session in each group. So the last acknowledged value
of each key is known, and is read back at the end.
"""

import gc
import select
import ssl
import sys
import time
from array import array
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from secrets import token_bytes
from struct import Struct as Layout

import msgspec

from aegis_replication._base.system.supervision import POLL_SECOND, new_poll
from aegis_replication._client.rpc.blocking import Connection
from aegis_replication._core.protocol import wire
from aegis_replication._tools.bench.leaders import Leaders
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine import commands

_KEY_DIGITS = 12
_REPLY_HEADER_BYTES = 14
_PREFILL_BATCH_BYTES = 1024 * 1024  # of values in one request, before reads are measured
_SENTINEL = 0x7A7A7A7A7A7A7A7A  # large enough that msgpack takes 8 bytes for it, as it will for every number put there


class LoadPlan(msgspec.Struct, frozen=True):
    """The parameters of a load generator."""

    leaders: Leaders
    clients: int = 64
    pipeline: int = 1  # requests in flight per client
    value_bytes: int = 256
    keys: int = 100_000  # in all; each client has its share
    seconds: float = 10.0
    warmup_seconds: float = 1.0
    reads: bool = False


class LoadResult(msgspec.Struct):
    """The measurements of a load generator, excluding the warm-up."""

    operations: int = 0
    seconds: float = 0.0
    p50_ms: float = 0.0
    p99_ms: float = 0.0
    p999_ms: float = 0.0
    max_ms: float = 0.0
    generator_cpu_s: float = 0.0
    generator_cpu: float = 0.0  # share of one core
    errors: int = 0  # replies that were not OK; the first one's text
    first_error: str = ""
    commands_per_entry: float = 0.0  # over the whole load, with the warm-up
    keys_read_back: int = 0
    keys_wrong: int = 0
    started_at: float = 0.0  # monotonic clock, so that the caller can measure the servers over the same time
    ended_at: float = 0.0


@contextmanager
def measuring(result: LoadResult, latencies: array[float]) -> Iterator[None]:
    """Record in `result` the duration and CPU time of the block, and the latencies (seconds) that it appends."""
    del latencies[:]  # those of the warm-up
    cpu, began = time.process_time(), time.perf_counter()
    result.started_at = time.monotonic()
    yield
    result.seconds = time.perf_counter() - began
    result.ended_at = time.monotonic()
    result.generator_cpu_s = time.process_time() - cpu
    result.generator_cpu = result.generator_cpu_s / result.seconds
    ordered = sorted(latencies)
    result.operations = len(ordered)
    if not ordered:
        return

    def at(share: float) -> float:
        return round(ordered[min(int(len(ordered) * share), len(ordered) - 1)] * 1000.0, 3)

    result.p50_ms, result.p99_ms, result.p999_ms = at(0.50), at(0.99), at(0.999)
    result.max_ms = round(ordered[-1] * 1000.0, 3)


class _RequestTemplate:
    """An encoded request and the offsets of its variable fields, which are patched in place for speed."""

    def __init__(self, plan: LoadPlan, session: bytes, shard: Shard) -> None:
        key_mark, value_mark = b"K" * _KEY_DIGITS, b"V" * 8
        if plan.reads:
            body = commands.encode_query(commands.Get(key_mark))
            kind = wire.QUERY
        else:
            value = value_mark + token_bytes(plan.value_bytes - 8)
            body = commands.encode_command(session, _SENTINEL, _SENTINEL, commands.Put(key_mark, value))
            kind = wire.COMMAND
        self.packet = bytearray(wire.encode_request(kind, shard.id, 0, plan.leaders.request_prefix(shard) + body))
        self.request_id_offset = self.packet.index(_U64.pack(0), wire.LENGTH.size + 5)
        self.sequence_offset = self.packet.find(_U64_BIG_ENDIAN.pack(_SENTINEL))
        self.floor_offset = self.sequence_offset + 9
        self.key_offset = self.packet.index(key_mark)
        self.value_offset = self.packet.find(value_mark)


_U64 = Layout("<Q")
_U64_BIG_ENDIAN = Layout(">Q")


class _LeaderConnection:
    """One client's connection to one leader."""

    __slots__ = ("receive_buffer", "client", "connection", "packets", "socket", "unsent_bytes")

    def __init__(self, client: _Client, address: str, leaders: Leaders) -> None:
        self.client = client
        self.connection = Connection(address, timeout=10.0, tls=leaders.tls, login=leaders.login)
        self.socket = self.connection.socket
        self.receive_buffer = b""
        self.packets: list[bytes] = []  # requests that are made, to be sent together
        self.unsent_bytes = b""  # bytes that didn't fit the send buffer


class _Client:
    """One client's keys, routes and pending requests. All groups share its sequence numbers."""

    __slots__ = ("acknowledged", "keys", "links", "next_sequence", "oldest_unanswered", "routes", "sent_at", "session")

    def __init__(self, number: int, plan: LoadPlan, shards: ShardMap) -> None:
        self.session = token_bytes(16)
        addresses = plan.leaders.addresses
        self.links = {address: _LeaderConnection(self, address, plan.leaders) for address in set(addresses.values())}
        routes = {
            each.id: (self.links[addresses[each.id]], _RequestTemplate(plan, self.session, each)) for each in shards
        }
        share = max(plan.keys // plan.clients, 1)
        self.keys = [f"{number * share + i:0{_KEY_DIGITS}d}".encode() for i in range(share)]
        self.routes = [routes[shards.shard_for_key(key).id] for key in self.keys]
        self.next_sequence = 1
        self.oldest_unanswered = 1  # the lowest sequence without an answer
        self.sent_at = [0.0] * (plan.pipeline + 1)  # by sequence, modulo what can be in flight; 0: answered
        self.acknowledged: dict[bytes, int] = {}  # key -> the sequence last acknowledged for it, which begins its value


class LoadGenerator:
    """The generator's loop."""

    def __init__(self, plan: LoadPlan) -> None:
        self.plan = plan
        self.shards = plan.leaders.shard_map()
        self.clients = [_Client(number, plan, self.shards) for number in range(plan.clients)]
        self.links = {link.socket.fileno(): link for client in self.clients for link in client.links.values()}
        self.latencies = array("d")
        self.result = LoadResult()
        self.poll = new_poll()

    def run(self) -> LoadResult:
        """Warm up, measure, drain, read back."""
        plan, result = self.plan, self.result
        gc.collect()
        gc.freeze()
        gc.disable()
        if plan.reads:
            self._prefill_keys()
        else:
            self._open_sessions()
        entries_before = plan.leaders.total(lambda group: group.committed_index)
        for link in self.links.values():
            link.socket.setblocking(False)
            self.poll.register(link.socket, select.POLLIN)
        for client in self.clients:
            self._send(client)
        self._run_until(time.perf_counter() + plan.warmup_seconds)
        with measuring(result, self.latencies):
            self._run_until(time.perf_counter() + plan.seconds)
        self._drain()
        if not plan.reads:
            entries = plan.leaders.total(lambda group: group.committed_index) - entries_before
            written = sum(client.oldest_unanswered - 1 for client in self.clients) - result.errors
            result.commands_per_entry = written / max(entries, 1)
            self._read_back()
        return result

    def _open_sessions(self) -> None:
        """Open each client's session in each group. The requests to one group are under way together."""
        for shard in self.shards:
            address, prefix = self.plan.leaders.addresses[shard.id], self.plan.leaders.request_prefix(shard)
            connections = [client.links[address].connection for client in self.clients]
            for client, connection in zip(self.clients, connections, strict=True):
                connection.send(wire.COMMAND, prefix + commands.encode_open(client.session), group=shard.id)
            for connection in connections:
                if (status := connection.reply()[0]) != wire.OK:
                    raise SystemExit(
                        f"{address} replied {wire.status_name(status)} instead of opening a session: is it the leader?"
                    )

    def _run_until(self, until: float) -> None:
        wait, clock, links = self.poll.poll, time.perf_counter, self.links
        while clock() < until:
            for descriptor, events in wait(0.5 * POLL_SECOND):
                link = links[descriptor]
                self._handle_socket_events(link, events)
                self._send(link.client)

    def _send(self, client: _Client) -> None:
        """Send requests until the client is `pipeline` ahead of its oldest one without an answer."""
        keys, end = client.keys, client.oldest_unanswered + self.plan.pipeline
        now = time.perf_counter()
        for sequence in range(client.next_sequence, end):
            position = sequence % len(keys)
            link, template = client.routes[position]
            key, packet = keys[position], template.packet
            _U64.pack_into(packet, template.request_id_offset, sequence)
            packet[template.key_offset : template.key_offset + _KEY_DIGITS] = key
            if not self.plan.reads:
                _U64_BIG_ENDIAN.pack_into(packet, template.sequence_offset, sequence)
                _U64_BIG_ENDIAN.pack_into(packet, template.floor_offset, max(sequence - self.plan.pipeline, 0))
                _U64.pack_into(packet, template.value_offset, sequence)
            client.sent_at[sequence % len(client.sent_at)] = now
            link.packets.append(bytes(packet))
        client.next_sequence = end
        for link in client.links.values():
            if link.packets:
                was_drained = not link.unsent_bytes
                link.unsent_bytes += b"".join(link.packets)
                link.packets.clear()
                if was_drained and not self._flush(link):
                    self.poll.modify(link.socket, select.POLLIN | select.POLLOUT)

    def _flush(self, link: _LeaderConnection) -> bool:
        """Send as much as the socket accepts, and return whether everything was sent."""
        try:
            sent = link.socket.send(link.unsent_bytes)
        except BlockingIOError, ssl.SSLWantWriteError:
            return False
        link.unsent_bytes = link.unsent_bytes[sent:]
        return not link.unsent_bytes

    def _handle_socket_events(self, link: _LeaderConnection, events: int) -> None:
        """Send and receive what is possible now."""
        if events & select.POLLOUT and self._flush(link):
            self.poll.modify(link.socket, select.POLLIN)
        if events & ~select.POLLOUT:
            self._receive(link)

    def _receive(self, link: _LeaderConnection) -> None:
        """Read and record the available replies."""
        try:
            client, data = link.client, link.socket.recv(1 << 16)  # malloc maps a larger buffer anew each time
        except ssl.SSLWantReadError:  # only a part of a record has come
            return
        except ConnectionResetError:
            raise SystemExit("the node reset a connection under load") from None
        if not data:
            raise SystemExit("the node closed a connection under load")
        if link.receive_buffer:
            data = link.receive_buffer + data
        now = time.perf_counter()
        position, end = 0, len(data)
        slots = len(client.sent_at)
        while end - position >= _REPLY_HEADER_BYTES:
            size, _, sequence, status = wire.REPLY_HEAD.unpack_from(data, position)
            after = position + 4 + size
            if after > end:
                break
            if not sequence:  # a keepalive
                position = after
                continue
            if status != wire.OK:
                self._record_error(status, data[position + _REPLY_HEADER_BYTES : after])
            elif not self.plan.reads:
                client.acknowledged[client.keys[sequence % len(client.keys)]] = sequence
            self.latencies.append(now - client.sent_at[sequence % slots])
            client.sent_at[sequence % slots] = 0.0
            position = after
        link.receive_buffer = data[position:]
        while client.oldest_unanswered < client.next_sequence and not client.sent_at[client.oldest_unanswered % slots]:
            client.oldest_unanswered += 1

    def _record_error(self, status: int, body: bytes) -> None:
        if status == wire.OUTDATED:
            raise SystemExit("a shard has split, which the load generator doesn't support: run it again, or with --api")
        if not self.result.errors:
            self.result.first_error = f"{wire.status_name(status)}: {msgspec.msgpack.decode(body)}"
        self.result.errors += 1
        if self.result.errors > 100 * self.plan.clients:
            raise SystemExit(f"too many errors; the first one: {self.result.first_error}")

    def _drain(self) -> None:
        deadline = time.perf_counter() + 10.0
        while (
            any(client.oldest_unanswered < client.next_sequence for client in self.clients)
            and time.perf_counter() < deadline
        ):
            for descriptor, events in self.poll.poll(0.2 * POLL_SECOND):
                self._handle_socket_events(self.links[descriptor], events)

    def _prefill_keys(self) -> None:
        """Give every key a value before it is read."""
        value = token_bytes(self.plan.value_bytes)
        at_once = min(max(_PREFILL_BATCH_BYTES // self.plan.value_bytes, 1), 1000)
        for connection, shard, keys in self._key_batches(
            (key for client in self.clients for key in client.keys), at_once
        ):
            command = commands.encode_command(b"", 1, 1, commands.batch([commands.Put(key, value) for key in keys]))
            status, answer = connection.ask(
                wire.COMMAND, self.plan.leaders.request_prefix(shard) + command, group=shard.id
            )
            if status != wire.OK:
                raise SystemExit(f"the keys can't be filled: the node replied {wire.status_name(status)}: {answer}")

    def _read_back(self) -> None:
        """Count the keys that hold neither their last acknowledged value nor a later one that was sent."""
        writers = {key: client for client in self.clients for key in client.acknowledged}
        for connection, shard, keys in self._key_batches(writers, 200):
            query = commands.encode_query(commands.GetMany(tuple(keys)))
            status, answer = connection.ask(wire.QUERY, self.plan.leaders.request_prefix(shard) + query, group=shard.id)
            if status != wire.OK:
                raise SystemExit(f"the keys can't be read back: the node replied {wire.status_name(status)}: {answer}")
            for key, item in zip(keys, answer):  # an answer with large values ends early
                self.result.keys_read_back += 1
                found = int.from_bytes(item[0][:8], "little") if item else -1
                if not writers[key].acknowledged[key] <= found < writers[key].next_sequence:
                    self.result.keys_wrong += 1

    def _key_batches(self, keys: Iterable[bytes], size: int) -> Iterator[tuple[Connection, Shard, list[bytes]]]:
        """Yield the keys in parts of one shard and at most `size`, each with a connection to the shard's leader."""
        leaders, by_shard = self.plan.leaders, dict[Shard, list[bytes]]()
        for key in keys:
            by_shard.setdefault(self.shards.shard_for_key(key), []).append(key)
        for shard, own in by_shard.items():
            with Connection(leaders.addresses[shard.id], timeout=30.0, tls=leaders.tls, login=leaders.login) as link:
                for first in range(0, len(own), size):
                    yield link, shard, own[first : first + size]


def main() -> None:
    """Read a plan, run it, print the result."""
    plan = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=LoadPlan)
    if plan.value_bytes < 8:
        raise SystemExit("a value of fewer than 8 bytes can't identify its write: use --value-bytes 8 or more")
    sys.stdout.buffer.write(msgspec.msgpack.encode(LoadGenerator(plan).run()))


if __name__ == "__main__":
    main()
