"""Requests that wait: for the levels "quorum" and "all", and for the next change of an object."""

from collections.abc import Collection
from math import inf
from typing import Final

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._core.objects.requests import WAIT_MS_MAX, Answer, Wait
from aegis_replication._core.objects.service.gossip import Gossip
from aegis_replication._core.objects.service.own_log import ObjectLog
from aegis_replication._core.objects.store import ObjectId, ObjectStore
from aegis_replication._core.objects.version_vectors import Versions, covers
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, reply_with

_ASK_AGAIN_MS: Final = 50.0
_SWEEP_MS: Final = 250.0  # between two looks for watchers whose time is over


class _Waiter(msgspec.Struct):
    """A request that waits."""

    caller: Caller
    request: Wait
    until_ms: float
    question: int  # the first one that is asked after the request came
    answers: dict[NodeId, Versions] = {}  # each peer's first answer since then


def _weight_of(request: Wait) -> int:
    """Return the weight of a request against the limit. A large request counts as several."""
    return 1 + sum(len(actor) + 64 for actor in request.marks) // 8192


class Waits:
    """The requests that wait at one node."""

    def __init__(self, node: NodeId, store: ObjectStore, log: ObjectLog, gossip: Gossip) -> None:
        self._node, self._store, self._log, self._gossip = node, store, log, gossip
        self._levels: list[_Waiter] = []
        self._watchers: dict[ObjectId, list[_Waiter]] = {}
        self._ask_ms = self._sweep_ms = 0.0
        self._weight = 0  # of all waiters

    @property
    def due_ms(self) -> float:
        """The latest time at which `advance` must be called."""
        return min(self._ask_ms if self._levels else inf, self._sweep_ms if self._watchers else inf)

    def has_capacity_for(self, request: Wait) -> bool:
        """Return whether one more request may wait."""
        return self._weight + _weight_of(request) <= self._store.limits.waits

    def add(self, caller: Caller, request: Wait, now_ms: float) -> None:
        """Queue a request until its goal is reached or it times out."""
        waiter = _Waiter(caller, request, now_ms + min(request.wait_ms, WAIT_MS_MAX), self._gossip.request_number + 1)
        self._weight += _weight_of(request)
        id = (request.name, request.kind)
        if request.goal != "changed":
            self._levels.append(waiter)
            self._ask_ms = now_ms
        elif not self._end_if_changed(waiter, id, now_ms):
            self._watchers.setdefault(id, []).append(waiter)

    def advance(
        self, members: Collection[NodeId], connected: list[NodeId], now_ms: float, *, has_updates: bool
    ) -> None:
        """Answer the requests that are done, and ask the peers on behalf of the others."""
        if self._levels and (has_updates or now_ms >= self._ask_ms):
            self._levels = [each for each in self._levels if not self._end_if_reached(each, members, now_ms)]
            if self._levels and now_ms >= self._ask_ms:
                self._ask_ms = now_ms + _ASK_AGAIN_MS
                self._gossip.ask(connected)
        touched, self._store.touched = self._store.touched, {}
        if now_ms >= self._sweep_ms:
            self._sweep_ms, touched = now_ms + _SWEEP_MS, dict.fromkeys(self._watchers)
        for id in touched:
            if left := [each for each in self._watchers.pop(id, ()) if not self._end_if_changed(each, id, now_ms)]:
                self._watchers[id] = left

    def _end_if_changed(self, waiter: _Waiter, id: ObjectId, now_ms: float) -> bool:
        """Answer a watcher if its object has changed or it has timed out, and return whether it was answered."""
        shown, marks = waiter.request.marks, self._store.versions_of(id)
        was_purged = bool(shown) and not marks and covers(self._store.horizon.floor, shown)
        if was_purged or not covers(shown, marks):
            return self._end(waiter, Answer())
        return now_ms >= waiter.until_ms and self._end(waiter, Answer([]))

    def _end_if_reached(self, waiter: _Waiter, members: Collection[NodeId], now_ms: float) -> bool:
        """Answer a waiter if enough members meet its goal or it has timed out, and return whether it was answered."""
        request = waiter.request
        if request.level == "one":
            members = (self._node,)
        missing = [node for node in members if not self._meets_goal(waiter, node)]
        if not missing or (request.level != "all" and 2 * len(missing) < len(members)):
            marks = self._store.versions_of((request.name, request.kind)) if request.goal == "gathered" else {}
            return self._end(waiter, Answer(None, marks))
        return now_ms >= waiter.until_ms and self._end(waiter, Answer(sorted(missing)))

    def _meets_goal(self, waiter: _Waiter, node: NodeId) -> bool:
        """Return whether `node` meets the goal of `waiter`."""
        seen = self._store.seen
        if node == self._node:
            return covers(seen, waiter.request.marks)
        if (answer := self._gossip.answer_of(node, waiter.question)) is None:
            return False
        if waiter.request.goal == "spread":
            return covers(answer, waiter.request.marks)
        # Under load, this node may never catch up with the latest answer.
        return covers(seen, waiter.answers.setdefault(node, answer))

    def _end(self, waiter: _Waiter, answer: Answer) -> bool:
        """Answer a waiter, and return True."""
        self._weight -= _weight_of(waiter.request)
        self._log.reply(reply_with(waiter.caller, wire.OK, answer))
        return True
