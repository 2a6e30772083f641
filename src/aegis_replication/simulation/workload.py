"""Simulated clients, their key-value workload, and the history of their operations.

Like the real client, a simulated one keeps a session, retries a request under the same sequence number so that it is
deduplicated, and follows leader hints. When it gives up, it records whether the outcome is unknown.
"""

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from random import Random
from typing import Any, Final

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.protocol import wire
from aegis_replication.simulation.checkers.linearizability import NEVER_RETURNED, UNKNOWN, Operation
from aegis_replication.simulation.clock import Clock
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.sessions import WINDOW

# fmt: off
NO_EFFECT: Final = frozenset((wire.NOT_LEADER, wire.OVERLOADED, wire.INVALID, wire.FAILED, wire.DROPPED,
                              wire.NOT_AN_INTEGER, wire.REFUSED, wire.DISK_FULL, wire.LIMIT_EXCEEDED, wire.MOVED))
# fmt: on
"""Statuses that guarantee that an attempt had no effect."""

BEYOND_WINDOW: Final = WINDOW + 10
WAITING_MAX: Final = 50  # pending requests per client; more would only add retries

_decode = msgspec.msgpack.Decoder().decode


class Ask(msgspec.Struct, frozen=True):
    """A client request, with its action on each key for the linearizability checker."""

    group: GroupId
    body: Any  # a command or query of the machine
    actions: tuple[tuple[bytes, tuple[Any, ...]], ...]  # (key, action of checkers.linearizability)
    is_query: bool = False
    is_anywhere: bool = False  # a query that any replica may answer
    staleness_ms: int = 0  # the staleness bound; 0 means linearizable
    generation: int = 1  # of a shard, in the map by which the request was made


def read_request(group: GroupId, query: Any, keys: Sequence[bytes]) -> Ask:
    """Return the request for a linearizable `query`, which reads `keys`."""
    return Ask(group, query, tuple((key, ("get",)) for key in keys), is_query=True)


def put_request(group: GroupId, key: bytes, value: bytes) -> Ask:
    """Return the request that sets `key`."""
    return Ask(group, commands.Put(key, value), ((key, ("put", value)),))


def swap_request(group: GroupId, key: bytes, value: bytes, expected: bytes | None) -> Ask:
    """Return the request that sets `key` if it holds `expected`, or if it is absent and `expected` is None."""
    swap = commands.CompareAndSet(key, value, expect=expected, expect_version=0 if expected is None else None)
    return Ask(group, swap, ((key, ("cas", value, expected)),))


def _writes_unique_value(asked: Ask) -> bool:
    """Return whether the request writes a unique value. Only such commands are sent without a session."""
    return bool(asked.actions) and isinstance(asked.body, commands.Put | commands.CompareAndSet | commands.Batch)


@dataclass(eq=False)
class Session:
    """A client's session in one group."""

    name: bytes
    is_open: bool = False
    next_sequence: int = 1


@dataclass(eq=False)
class Pending:
    """A request in flight. Without a session it is a query, or a command that must not be retried."""

    number: int
    asked: Ask
    session: Session | None
    sequence: int
    called: int
    deadline_ms: float
    called_ms: float = 0.0
    turn: int = 0  # incremented by each attempt and reply, to identify stale timers
    open_attempts: int = 0  # the number of attempts that may have taken effect
    since: int = 0  # the group's highest acknowledged index at the time of the call; a read must reflect it


class Journal:
    """The history of all clients, in one total order of calls and returns."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        # The request that each operation belongs to.
        self.asked: list[Pending] = []
        # Every request that was answered, and when.
        self.answered: list[tuple[Pending, int]] = []
        self.acknowledged = 0
        self.unknown = 0
        self._last_position = 0

    def moment(self) -> int:
        """Return the next position in the order of calls and returns."""
        self._last_position += 1
        return self._last_position


@dataclass(eq=False, repr=False)
class Client:
    """A client with up to `depth` requests in flight, pauses between requests, and one session per group."""

    index: int
    _: KW_ONLY
    clock: Clock
    nodes: list[NodeId]
    send: Callable[[str, str, bytes], None]
    journal: Journal
    choose: Callable[[Client, Random], Ask] | None
    on_called: Callable[[Pending], None]
    on_answer: Callable[[Client, Pending, Any], None]
    pause_ms: float = 30.0
    timeout_ms: float = 250.0
    depth: int = 1
    without_session: float = 0.0
    on_result: Callable[[Ask, Any], None] | None = None

    def __post_init__(self) -> None:
        self.name, self.site = f"client {self.index}", f"#{self.index}"
        self.stopped = False
        # Whether to use a long deadline, as is needed after the faults have ended.
        self.is_patient = False
        self.sessions: dict[GroupId, Session] = {}
        self.pending: dict[int, Pending] = {}
        # The reply to the last failed command.
        self.last_failure: Any = None
        self._random = self.clock.random(self.name)
        self._last_request_number = 0
        self._target: dict[GroupId, NodeId] = {}

    def begin(self) -> None:
        """Schedule the first requests."""
        for _ in range(self.depth):
            self.clock.after(self._random.random() * 4 * self.pause_ms, self._send_next_request)

    def _send_next_request(self) -> None:
        if not self.stopped and self.choose is not None and len(self.pending) < self.depth:
            self.ask(self.choose(self, self._random))

    def _schedule_next_request(self) -> None:
        self.clock.after(self._random.expovariate(1.0) * self.pause_ms, self._send_next_request)

    def press(self, node: NodeId, count: int) -> None:
        """Send a burst of `count` requests to `node`, or fewer if too many are pending."""
        if self.choose is not None and not self.stopped:
            for _ in range(min(count, WAITING_MAX - len(self.pending))):
                asked = self.choose(self, self._random)
                self._target[asked.group] = node
                self.ask(asked)

    def crash(self) -> None:
        """Restart the client. Its sessions are lost, and the outcomes of pending requests stay unknown."""
        for waiting in list(self.pending.values()):
            self._give_up(waiting)
        self.sessions.clear()

    # --- asking ---

    def ask(self, asked: Ask, *, timeout_ms: float = 0.0) -> int:
        """Send `asked` and return its request number. A command normally uses the group's session."""
        self._last_request_number += 1
        number = self._last_request_number
        deadline_ms = self.clock.now_ms + (timeout_ms or (60_000.0 if self.is_patient else 6 * self.timeout_ms))
        session, sequence = None, 0
        if not asked.is_query and not (_writes_unique_value(asked) and self._random.random() < self.without_session):
            session = self.sessions.get(asked.group)
            if session is None:
                session = self._open_session(asked.group)
            if self.pending and self._random.random() < 0.01:
                session.next_sequence += BEYOND_WINDOW  # refused at first, and taken once the earlier ones are answered
            sequence = session.next_sequence
            session.next_sequence += 1
        pending = self.pending[number] = Pending(number, asked, session, sequence, self.journal.moment(), deadline_ms)
        pending.called_ms = self.clock.now_ms
        self.on_called(pending)
        self._attempt(number)
        return number

    def _open_session(self, group: GroupId) -> Session:
        """Create a session and send the request that opens it."""
        session = self.sessions[group] = Session(self._random.randbytes(commands.SESSION_BYTES))
        self._last_request_number += 1
        number = self._last_request_number
        self.pending[number] = Pending(number, Ask(group, None, ()), session, 0, 0, self.clock.now_ms + 60_000.0)
        self._attempt(number)
        return session

    def _attempt(self, number: int) -> None:
        """Send or resend a request, and schedule its retry."""
        waiting = self.pending.get(number)
        if waiting is None:
            return
        if self.clock.now_ms >= waiting.deadline_ms:
            self._give_up(waiting)
            return
        session = waiting.session
        if waiting.open_attempts and not waiting.asked.is_query and session is None:
            self._give_up(waiting)  # without a session it must not be sent again, unless it was refused
            return
        if session is not None and not session.is_open:
            if waiting.sequence:
                return  # sent as soon as the session is open
            if waiting.open_attempts:
                # Use a new name for each attempt, so that a delayed earlier attempt can't revive an expired session.
                session.name = self._random.randbytes(commands.SESSION_BYTES)
                # Use a new number too, so that a late reply to an earlier attempt doesn't confirm the new name.
                self._last_request_number += 1
                self.pending[self._last_request_number] = self.pending.pop(number)
                number = waiting.number = self._last_request_number
        waiting.turn += 1
        waiting.open_attempts += 1
        group = waiting.asked.group
        target = self._target.get(group)
        if target is None:
            target = self._target[group] = self._draw_node(group)
        if waiting.asked.is_anywhere:
            target = self._draw_node(group)
            body = wire.encode_read(waiting.asked.staleness_ms, commands.encode_query(waiting.asked.body))
            packet = self._encode_request(wire.READ, group, number, body)
        elif waiting.asked.is_query:
            packet = self._encode_request(wire.QUERY, group, number, commands.encode_query(waiting.asked.body))
        else:
            packet = self._encode_request(wire.COMMAND, group, number, self._encode_command(waiting))
        self.send(self.site, target, packet)
        self.clock.after(
            self.timeout_ms * (0.7 + 0.6 * self._random.random()), self._retry_on_timeout, number, waiting.turn
        )

    def _draw_node(self, group: GroupId) -> NodeId:
        """Return a node to ask about `group`, when no leader is known or none is needed."""
        return self._random.choice(self.nodes)

    def _encode_request(self, kind: int, group: GroupId, number: int, body: bytes) -> bytes:
        """Return the packet of a request."""
        return wire.encode_request(kind, group, number, body)

    def _encode_command(self, waiting: Pending) -> bytes:
        session, sequence = waiting.session, waiting.sequence
        if session is None:
            return commands.encode_command(commands.NO_SESSION, 0, 0, self._command_body(waiting))
        alike = [each.sequence for each in self.pending.values() if each.session is session and each.sequence]
        return commands.encode_command(
            session.name, sequence, min(alike) if sequence else 0, self._command_body(waiting)
        )

    def _command_body(self, waiting: Pending) -> Any:
        """Return a command as it is sent."""
        return waiting.asked.body

    def _retry_on_timeout(self, number: int, turn: int) -> None:
        waiting = self.pending.get(number)
        if waiting is not None and waiting.turn == turn:  # no answer came
            if not waiting.asked.is_anywhere:
                self._target[waiting.asked.group] = self._draw_node(waiting.asked.group)
            self._attempt(number)

    # --- answers ---

    def receive(self, packet: bytes) -> None:
        """Handle a node's reply."""
        number, status, body = wire.decode_reply(packet[4:])
        waiting = self.pending.get(number)
        if waiting is None:
            return  # an answer to an earlier attempt came first
        if status == wire.OK:
            self._finish(waiting, _decode(body))
        elif status in (wire.NOT_AN_INTEGER, wire.FAILED):
            self.last_failure = _decode(body)
            self._finish(waiting, ("failure", status))
        elif status == wire.SESSION_EXPIRED:
            if self.sessions.get(waiting.asked.group) is waiting.session:
                del self.sessions[waiting.asked.group]
            waiting.open_attempts -= 1
            self._give_up(waiting)
        else:
            if status in NO_EFFECT:
                waiting.open_attempts -= 1
            self._follow_leader_hint(waiting, status, body)

    def _follow_leader_hint(self, waiting: Pending, status: int, body: bytes) -> None:
        """Retry a refused request shortly, on the hinted leader or a random node."""
        group = waiting.asked.group
        hint = _decode(body)[0] if status == wire.NOT_LEADER else None
        if not waiting.asked.is_anywhere:
            self._target[group] = hint if hint in self.nodes else self._draw_node(group)
        waiting.turn += 1  # invalidates the timer of the answered attempt
        self.clock.after(2.0 + self._random.random() * 20.0, self._attempt, waiting.number)

    def _finish(self, waiting: Pending, result: Any) -> None:
        del self.pending[waiting.number]
        self._schedule_next_request()
        if waiting.asked.body is None:
            self._on_session_opened(waiting)
            return
        returned = self.journal.moment()
        self.journal.acknowledged += 1
        self.journal.answered.append((waiting, returned))
        if not waiting.asked.staleness_ms:  # stale reads are checked against their bound instead
            for key, action, answer in answers(waiting.asked, result):
                self._record_operation(waiting, key, action, returned, answer)
        self.on_answer(self, waiting, result)
        if self.on_result is not None:
            self.on_result(waiting.asked, result)

    def _on_session_opened(self, opening: Pending) -> None:
        session = opening.session
        assert session is not None, "an opening without a session"
        session.is_open = True
        for number in [each.number for each in self.pending.values() if each.session is session]:
            self._attempt(number)

    def _give_up(self, waiting: Pending) -> None:
        """Abandon a request. Unless every attempt was refused, a command's outcome is recorded as unknown."""
        del self.pending[waiting.number]
        self._schedule_next_request()
        if waiting.asked.is_query or waiting.asked.body is None or waiting.open_attempts <= 0:
            return
        self.journal.unknown += 1
        for key, action in waiting.asked.actions:
            self._record_operation(waiting, key, action, NEVER_RETURNED, UNKNOWN)

    def _history_key(self, group: GroupId, key: bytes) -> str:
        """Return the name of a key in the history."""
        return f"{group}/{key.decode()}"

    def _record_operation(
        self, waiting: Pending, key: bytes, action: tuple[Any, ...], returned: int, result: Any
    ) -> None:
        text = self._history_key(waiting.asked.group, key)
        self.journal.operations.append(Operation(self.name, text, action, waiting.called, returned, result))
        self.journal.asked.append(waiting)


def answers(asked: Ask, result: Any) -> list[tuple[bytes, tuple[Any, ...], Any]]:
    """Split the result of a request into (key, action, result) for each key."""
    body = asked.body
    if not asked.actions:
        return []
    if isinstance(body, commands.Get | commands.Take):
        values = [result[0] if result is not None else None]
    elif isinstance(body, commands.GetMany):
        values = [item[0] if item is not None else None for item in result]
    elif isinstance(body, commands.Range):
        held = {key: value for key, value, _ in result[0]}
        values = [held.get(key) for key, _ in asked.actions]
    elif isinstance(body, commands.Delete):
        values = [result > 0]
    elif isinstance(body, commands.CompareAndSet):
        values = [result[0]]
    elif isinstance(body, commands.Increment):
        values = ["not an integer" if isinstance(result, tuple) else result]
    else:  # puts, alone or in a batch, and cleared ranges always succeed
        values = [True] * len(asked.actions)
    return [(key, action, value) for (key, action), value in zip(asked.actions, values, strict=True)]


class KeyValueWorkload:
    """Draws requests on a few keys, so that clients contend."""

    def __init__(
        self, groups: Sequence[GroupId], key_count: int, *, skew: float = 0.0, is_uniform: bool = False
    ) -> None:
        self.groups = list(groups)
        # Writes are puts of equal length, so that one record of the log fits exactly where another stood.
        self.is_uniform = is_uniform
        # Fraction of the requests that always go to the first group, leaving the others nearly idle.
        self.skew = skew
        # Registers hold text, and counters mostly numbers. Occasional increments of a register fail.
        self.keys = [b"r%d" % number for number in range(key_count)] + [b"n0", b"n1"]
        # The last observed value of each key, which a compare-and-set expects.
        self.seen: dict[tuple[GroupId, bytes], bytes | None] = {}

    def choose(self, client: Client, random: Random) -> Ask:
        """Return the next request of `client`."""
        group = self.groups[0] if random.random() < self.skew else random.choice(self.groups)
        key = random.choice(self.keys)
        number = f"{client.index}.{client.journal.moment()}".encode()
        if random.random() < 0.25:  # longer than a sector
            number = number.ljust(random.randint(10, 1500), b"~")
        chance = random.random()
        if chance < 0.28:
            return read_request(group, commands.Get(key), [key])
        if chance < 0.33:
            return read_request(group, commands.Range(b"", None, 100), self.keys)
        if chance < 0.36:
            return read_request(group, commands.GetMany(tuple(self.keys)), self.keys)
        if self.is_uniform:
            return put_request(group, key, number[:20].ljust(20, b"~"))
        if key.startswith(b"n") or chance < 0.38:
            by = random.randint(1, 9)
            return Ask(group, commands.Increment(key, by), ((key, ("increment", by)),))
        return self._write(group, key, number, chance, random)

    def _write(self, group: GroupId, key: bytes, value: bytes, chance: float, random: Random) -> Ask:
        if chance < 0.62:
            return put_request(group, key, value)
        if chance < 0.82:
            return swap_request(group, key, value, self.seen.get((group, key)))
        if chance < 0.88:
            return Ask(group, commands.Delete(key), ((key, ("delete",)),))
        if chance < 0.92:
            return Ask(group, commands.Take(key), ((key, ("take",)),))
        if chance < 0.94 or len(self.keys) == 1:
            return Ask(group, commands.DeleteRange(key, key + b"\0"), ((key, ("clear",)),))
        other = random.choice([each for each in self.keys if each != key])
        puts = [commands.Put(key, value), commands.Put(other, b"7" if other.startswith(b"n") else value)]
        return Ask(group, commands.batch(puts), tuple((put.key, ("put", put.value)) for put in puts))

    def learn(self, asked: Ask, result: Any) -> None:
        """Remember the values that an answer shows."""
        for key, action, answer in answers(asked, result):
            if action[0] == "get":
                self.seen[asked.group, key] = answer
            elif action[0] == "put":
                self.seen[asked.group, key] = action[1]

    def read_all(self) -> list[Ask]:
        """Return a read request for each key."""
        return [read_request(group, commands.Get(key), [key]) for group in self.groups for key in self.keys]
