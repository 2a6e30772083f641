"""The reference model of a shard with queues. It parses jobs without the production codec."""

from typing import Any, ClassVar, Final

import msgspec

from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.model import Answer, entry_decoder
from aegis_replication.simulation.checkers.transactions import TransactionLedger, _Body
from aegis_replication.simulation.coordination.model import CoordinationModel
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.queues import Claim

_ATTEMPT: Final = slice(1, 5)
_CLAIMED_UNTIL: Final = slice(5, 13)

_OVERTAKEN_MS_MAX: Final = 400
"""The leader chooses a claim's `start` before the entry is applied, so it may miss a job that has just appeared."""


class QueueModel(CoordinationModel):
    """A model that also predicts the result of each Claim."""

    promise: ClassVar[str] = "a claim takes the first available jobs"
    decoder = entry_decoder(_Body | Claim)

    def __init__(self, ledger: TransactionLedger, sessions_max: int, idle_ms: int) -> None:
        super().__init__(ledger, sessions_max, idle_ms)
        self._overtaken_ms: dict[tuple[bytes, int], int] = {}  # when a claim first skipped a job, by key and version

    def available_jobs(self, claim: Claim, after_ms: float = 0.0) -> list[bytes]:
        """Return the keys that `claim` could take `after_ms` after the last entry, in order of due time."""
        now_ms = self._now_ms + after_ms
        return sorted(
            key
            for key, (value, _) in self.items.items()
            if claim.start <= key < claim.end
            and int.from_bytes(key.removeprefix(claim.prefix)[:8], "big") <= now_ms
            and int.from_bytes(value[_CLAIMED_UNTIL], "big") <= now_ms
            and not self._is_locked(key)
        )

    def execute(self, body: Any) -> Answer:
        """Return the answer to a command that is to have its effect now."""
        if not isinstance(body, Claim):
            return super().execute(body)
        puts = []
        for key in self.available_jobs(body)[: body.count]:
            value = bytearray(self.items[key][0])
            value[_ATTEMPT] = (int.from_bytes(value[_ATTEMPT], "big") + 1).to_bytes(4, "big")
            value[_CLAIMED_UNTIL] = (self._now_ms + body.visibility_ms).to_bytes(8, "big")
            puts.append(commands.Put(key, bytes(value)))
        if puts:
            self._check_overtaken(msgspec.structs.replace(body, start=body.prefix, end=body.start))
        self._write(commands.batch(puts))
        return [self._now_ms, [[put.key, *self.items[put.key]] for put in puts]]

    def _check_overtaken(self, skipped: Claim) -> None:
        """Raise InvariantBroken if claims keep skipping an available job in the range of `skipped`."""
        for key in self.available_jobs(skipped):
            since_ms = self._overtaken_ms.setdefault((key, self.items[key][1]), self._now_ms)
            if self._now_ms > since_ms + _OVERTAKEN_MS_MAX:
                raise InvariantBroken("jobs are claimed in order", f"claims have skipped {key!r} since {since_ms}")

    def _resolve_transaction(self, transaction: bytes, is_committed: bool) -> bool:
        """End a transaction. The leader may take a moment to return to the jobs that it has unlocked."""
        self._overtaken_ms = {job: ms for job, ms in self._overtaken_ms.items() if not self._is_locked(job[0])}
        return super()._resolve_transaction(transaction, is_committed)
