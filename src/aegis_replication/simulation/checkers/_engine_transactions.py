"""The reference model of a storage engine's shard, which a prepared transaction holds as a whole."""

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from aegis_replication._core.transactions.commands import Prepare, place_of
from aegis_replication._core.transactions.engine_steps import EnginePart, decode_step
from aegis_replication.simulation.checkers.model import Answer, entry_decoder
from aegis_replication.simulation.checkers.transactions import ShardModel
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.base import STAMP_LOGICAL_BITS

NOW: Final = b"now"
"""The value of a Put that stores the time of its entry instead."""

_decode_command = msgspec.msgpack.Decoder(commands.Operation).decode


class _Part(commands.Batch, frozen=True):
    """One shard's commands in a transaction. A plain Batch is a single command of the engine."""


def with_time(command: Any, now_ms: int) -> Any:
    """Return `command`, with the time in place of the value NOW."""
    return replace(command, value=b"%d" % now_ms) if type(command) is commands.Put and command.value == NOW else command


def _with_decoded_commands(step: Any) -> Any:
    """Return a step of a transaction whose part, if it has one, holds key-value commands in place of envelopes."""
    if isinstance(step, EnginePart):
        return _Part(tuple(_decode_command(call.body) for call in step.operations))
    return replace(step, part=_with_decoded_commands(step.part)) if hasattr(step, "part") else step


class EngineShardModel(ShardModel):
    """A ShardModel that runs a part's commands only once, so a commit must write exactly what its trial did."""

    decoder = entry_decoder(commands.Command | bytes | None)

    _revision_if_aborted = 0

    def decode(self, payload: memoryview) -> list[tuple[bytes, int, int, Any]]:
        """Return the commands and the steps of an entry."""
        return [
            (session, sequence, floor, _with_decoded_commands(decode_step(body)) if type(body) is bytes else body)
            for session, sequence, floor, body in super().decode(payload)
        ]

    def _is_blocked(self, batch: commands.Batch) -> bool:
        """Return whether a transaction holds the shard. An empty part passes even then."""
        return bool(self.prepared and batch.operations)

    def _write(self, body: Any) -> Answer:
        """Return the answer to a plain command, or to a step with a part."""
        if isinstance(body, Prepare) and not self.prepared:
            self._revision_if_aborted = self.revision
        return super()._write(body)

    def _execute_operation(self, body: Any, version: int) -> tuple[Answer, bool]:
        """Return a command's result and whether it wrote. A Put may store the time."""
        return super()._execute_operation(with_time(body, self._stamp >> STAMP_LOGICAL_BITS), version)

    def _execute_part(self, part: Any) -> Answer:
        """Execute a part's commands one by one, each with its own version. A failure undoes them all."""
        if not isinstance(part, _Part):
            return super()._execute_part(part)
        before, results = (dict(self.items), self.revision), []
        for command in part.operations:
            if isinstance(answer := super()._execute_part(command), tuple):
                self.items, self.revision = before
                return answer
            results.append(msgspec.msgpack.encode(answer))
        return [True, results, None]

    def _resolve_transaction(self, transaction: bytes, is_committed: bool) -> bool:
        """End a transaction here. An aborted one has used no versions."""
        if transaction in self.prepared and not is_committed:
            self.revision = self._revision_if_aborted
        return super()._resolve_transaction(transaction, is_committed)

    def _decide_transaction(self, transaction: bytes) -> bool:
        """Close a transaction's sequence, which counts as a use of its session."""
        if (session := place_of(transaction)[1]) in self.sessions:
            self._last_position += 1
            self._open_session(session)
        return super()._decide_transaction(transaction)
