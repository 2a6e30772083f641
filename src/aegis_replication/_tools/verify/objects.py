"""The workload "crdt": clients that change a counter and a set at any node, and the comparison of all nodes."""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from math import ceil
from random import Random
from typing import Final

from aegis_replication._base.options import ObjectLevel
from aegis_replication._client.client import Client
from aegis_replication._core.objects.service.gossip import ROUND_MS
from aegis_replication.errors import DeadlineExceeded, NotEverywhere, OutcomeUnknown, Retryable
from aegis_replication.simulation.checkers.objects import COUNTER_ID, SET_ID, SessionView, UpdateLedger, Verdict

UNSUPPORTED_FAULTS: Final = ("wiped-disk", "members")
"""The faults that may destroy the only copy of an acknowledged update."""

_TIMEOUT_SECONDS: Final = 0.4
_PAUSE_SECONDS: Final = 0.005
_OWN_ELEMENTS_MAX: Final = 50


class ObjectOutcomes:
    """The outcomes of all clients' calls. `addresses` are those of all nodes."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = addresses
        self.tally = UpdateLedger()
        self.ended: Counter[str] = Counter()  # "updates", "unknown", "reads", "refused", "violations"
        self.violation = ""  # the first
        self.rounds: int | None = None  # of gossip, until all nodes were equal; None: they never were
        self.verdict = Verdict(False, 0, 0, "the nodes' objects didn't become equal")

    async def wait_converged(self, database: Client, seconds: float) -> None:
        """Wait for at most `seconds` until all nodes have equal digests, and judge the values."""
        for address in self.addresses:  # the last nodes that were killed may still be starting
            with suppress(Retryable, DeadlineExceeded):
                await database.crdts(node=address, timeout=seconds)
        began = time.monotonic()
        handles = [[database.crdt(*id, node=address) for address in self.addresses] for id in (COUNTER_ID, SET_ID)]
        while time.monotonic() < began + seconds:
            with suppress(Retryable, DeadlineExceeded):
                if all([len({await each.digest() for each in copies}) == 1 for copies in handles]):
                    self.rounds = ceil(1000.0 * (time.monotonic() - began) / ROUND_MS)
                    self.verdict = self.tally.judge(await handles[0][0].value(), await handles[1][0].value())
                    return
            await asyncio.sleep(0.05)


class ObjectClient:
    """One client, with one call under way. It changes its node often."""

    def __init__(self, objects: ObjectOutcomes, database: Client, random: Random) -> None:
        self._objects, self._database, self._random = objects, database, random
        self._view = SessionView(objects.tally)

    async def run_one(self) -> None:
        """Make up to 30 calls at one node."""
        node = self._random.choice(self._objects.addresses)
        try:
            for _ in range(self._random.randint(1, 30)):
                await self._random.choice((self._increment, self._change_set, self._read))(node)
                await asyncio.sleep(_PAUSE_SECONDS)
        except OutcomeUnknown:
            self._objects.ended["unknown"] += 1
        except Retryable, DeadlineExceeded, NotEverywhere:
            self._objects.ended["refused"] += 1

    def _draw_consistency_level(self) -> ObjectLevel:
        """Choose a random consistency level."""
        return "quorum" if self._random.random() < 0.1 else "one"

    async def _increment(self, node: str) -> None:
        """Increment the counter at `node`."""
        tally, level = self._objects.tally, self._draw_consistency_level()
        try:
            with suppress(NotEverywhere):  # the increment stands
                await self._database.crdt(*COUNTER_ID, node=node).increment(consistency=level, timeout=_TIMEOUT_SECONDS)
                tally.quorum_increments += level == "quorum"
        except OutcomeUnknown:
            tally.unknown_increments += 1
            raise
        self._view.on_incremented({})
        self._objects.ended["updates"] += 1

    async def _change_set(self, node: str) -> None:
        """Add a new element, or remove an own one."""
        view, elements = self._view, self._database.crdt(*SET_ID, node=node)
        if self._random.randrange(_OWN_ELEMENTS_MAX) < len(view.own):
            await elements.remove(element := view.pop_element_to_remove(), timeout=_TIMEOUT_SECONDS)
            view.on_removed(element, {})
        else:
            await elements.add(element := f"{self._random.getrandbits(64):x}", timeout=_TIMEOUT_SECONDS)
            view.on_added(element, {})
        self._objects.ended["updates"] += 1

    async def _read(self, node: str) -> None:
        """Read the counter or the set, and check the value."""
        objects, level, id = self._objects, self._draw_consistency_level(), self._random.choice((COUNTER_ID, SET_ID))
        spread = objects.tally.quorum_increments if level == "quorum" else 0
        value = await self._database.crdt(*id, node=node).value(consistency=level, timeout=_TIMEOUT_SECONDS)
        objects.ended["reads"] += 1
        if wrong := self._view.check_count(value, spread) if id == COUNTER_ID else self._view.check_elements(value):
            objects.ended["violations"] += 1
            objects.violation = objects.violation or f"at {node}, {wrong}"
