"""The reference model of a shard with queues. It parses jobs without the production codec."""

from typing import Any, ClassVar, Final

import msgspec

from aegis_replication.simulation.checkers.model import Answer
from aegis_replication.simulation.checkers.transactions import _Body
from aegis_replication.simulation.coordination.model import CoordinationModel
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.queues import Claim

_ATTEMPT: Final = slice(1, 5)
_CLAIMED_UNTIL: Final = slice(5, 13)

_decode = msgspec.msgpack.Decoder(list[tuple[bytes, int, int, _Body | Claim]]).decode


class QueueModel(CoordinationModel):
    """A model that also predicts the result of each Claim."""

    promise: ClassVar[str] = "a claim takes the first available jobs"

    def decode(self, payload: memoryview) -> list[tuple[bytes, int, int, Any]]:
        """Return the commands of an entry."""
        return _decode(payload)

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
        self._write(commands.batch(puts))
        return [self._now_ms, [[put.key, *self.items[put.key]] for put in puts]]
