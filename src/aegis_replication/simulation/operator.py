"""A simulated operator that sends administrative requests one at a time and retries them."""

from collections import deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import AdminRequest, Jointly, encode_admin
from aegis_replication.simulation.clock import Clock

ATTEMPT_MS = 400.0
TIMEOUT_MS = 3_000.0
FIRST_OPERATOR = 900  # the number of its connection. Those of clients are lower

_NON_RETRYABLE_STATUSES = frozenset((wire.INVALID, wire.SESSION_EXPIRED, wire.NOT_AN_INTEGER, wire.FAILED))

_decode = msgspec.msgpack.Decoder().decode


class RawRequest(NamedTuple):
    """An encoded request of any kind other than ADMIN."""

    kind: int
    body: bytes


OperatorRequest: TypeAlias = AdminRequest | RawRequest


class Task:
    """A sequence of related requests. With `must`, each is retried until it succeeds."""

    def __init__(
        self, requests: Sequence[OperatorRequest], on_done: Callable[[Any, bool], None], *, must: bool
    ) -> None:
        self.requests = deque(requests)
        self.on_done = on_done  # (request, whether it was done rather than refused or given up)
        self.must = must
        self.begun_ms = 0.0


class Operator:
    """Runs a queue of tasks, one request at a time. It can reach every node."""

    def __init__(
        self,
        index: int,
        group: GroupId,
        clock: Clock,
        nodes: Callable[[], list[NodeId]],
        send: Callable[[str, str, bytes], None],
    ) -> None:
        self.site = f"#{index}"
        self.group = group
        self.tasks: deque[Task] = deque()
        self._clock = clock
        self._nodes = nodes
        self._send = send
        self._random: Random = clock.random(f"operator {index}")
        self.target: NodeId | None = None  # the node to ask next; None for a random one
        self._attempt_number = 0  # which attempt an answer or a timer belongs to
        self.answer: Any = None  # the result of the last successful request

    @property
    def is_idle(self) -> bool:
        return not self.tasks

    def do(self, task: Task) -> None:
        """Queue `task` to run after the earlier tasks."""
        self.tasks.append(task)
        if len(self.tasks) == 1:
            self._begin_request()

    def cancel_optional(self) -> None:
        """Cancel all tasks that don't have `must` set."""
        self.tasks = deque(task for task in self.tasks if task.must)
        self._attempt_number += 1
        self._begin_request()

    def _begin_request(self) -> None:
        if self.tasks:
            self.tasks[0].begun_ms = self._clock.now_ms
            self._attempt()

    def _attempt(self) -> None:
        task = self.tasks[0]
        if not task.must and self._clock.now_ms - task.begun_ms > TIMEOUT_MS:
            self._finish(done=False)
            return
        self._attempt_number += 1
        if self.target is None:
            self.target = self._random.choice(self._nodes())
        request = task.requests[0]
        kind, body = request if isinstance(request, RawRequest) else (wire.ADMIN, encode_admin(request))
        self._send(self.site, self.target, wire.encode_request(kind, self.group, self._attempt_number, body))
        self._clock.after(ATTEMPT_MS, self._try_again, self._attempt_number, True)

    def receive(self, packet: bytes) -> None:
        """Handle a node's reply."""
        turn, status, body = wire.decode_reply(packet[4:])
        if turn != self._attempt_number or not self.tasks:
            return
        detail: Any = _decode(body)
        if status == wire.OK:
            self.answer = detail
            self._finish(done=True)
            return
        if status == wire.NOT_LEADER:
            self.target = detail[0] if detail[0] in self._nodes() else None
        is_final = status in _NON_RETRYABLE_STATUSES or (status == wire.CHANGE_REFUSED and detail[0] != "ChangePending")
        if is_final and not self.tasks[0].must:
            self._finish(done=False)
            return
        request = self.tasks[0].requests[0]
        change = request.change if isinstance(request, Jointly) else request
        adds_learner = isinstance(change, AddLearner) and not change.promote
        if is_final and adds_learner and detail[0] == "MemberExists":  # the reply was lost, and the node promoted since
            self._finish(done=True)
            return
        self._attempt_number += 1
        self._clock.after(20.0 + 60.0 * self._random.random(), self._try_again, self._attempt_number)

    def _try_again(self, turn: int, is_unanswered: bool = False) -> None:
        if turn == self._attempt_number and self.tasks:
            self.target = None if is_unanswered else self.target
            self._attempt()

    def _finish(self, *, done: bool) -> None:
        task = self.tasks[0]
        request = task.requests.popleft()
        if not done:
            task.requests.clear()
        if not task.requests:
            self.tasks.popleft()
        self._attempt_number += 1
        task.on_done(request, done)
        self._begin_request()
