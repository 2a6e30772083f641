"""A storage engine whose handlers have random effects, and the recorder of its dry runs."""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple
from zlib import crc32

from msgspec import msgpack

from aegis_replication._core.engines.shards.recorded_pruning import RecordedShard
from aegis_replication.simulation._engine_splits.engine import Append, ListEngine, State
from aegis_replication.state_machine.base import FAILED, Failure

UNLUCKY: Final = "Unlucky"  # precedes the call and the draw in the text of a refusal or an exception

_REFUSED_SHARE = _RAISED_SHARE = 0.06
_SKIPPED_SHARE: Final = 0.15


class _Changes(NamedTuple):
    """A recording."""

    basis: int  # the checksum of the state on which it was made
    state: State
    draws: list[int]  # one for each handler
    is_skipped: bool  # by all replicas. Unlike an operator, this spares the other recordings of its entry


class ReplayingEngine(ListEngine):
    """A ListEngine that is also a ReplayingMachine. Setting its `state` makes a copy."""

    @property
    def state(self) -> State:
        """The data in memory."""
        return self._lists.state

    @state.setter
    def state(self, state: State) -> None:
        self._lists.state = State(dict(state.rows), state.ticks, dict(state.notes))

    def run_trial(self, run: Callable[[], Any]) -> Any:
        """Return the result of `run`, and undo its changes."""
        self.state = before = self.state
        result, self.state = run(), before
        return result

    def replay(self, changes: bytes, *, is_promised: bool = False) -> bool:
        """Take the state of a recording, unless that is skipped."""
        made, watcher = msgpack.decode(changes, type=_Changes), self.host.watcher
        if made.is_skipped and not is_promised:
            self.host.disk.faults["recording_skipped"] += 1
            return False
        if made.basis != _checksum(self.state):
            watcher.report("a recording meets the state on which it was made", self.replica, f"has {self.state}")
        self.state = made.state
        watcher.replayed_draws.update(made.draws)
        return True


class Tape:
    """The RecordingMachine of a ReplayingEngine, and its OpenRecording. It can undo only the last handler."""

    has_changed_schema = False

    def __init__(self, engine: ReplayingEngine, shard: RecordedShard) -> None:
        self._engine, self._shard, self._random = engine, shard, engine.host.watcher.random
        self.recording, self.has_leftovers = self, False  # of discarded handlers, in the last dry run

    def run_dry(self, stamp: int, run: Callable[[], int]) -> int:
        """Call `run`, and undo its changes."""
        self.has_leftovers = False
        self._begin_recording()
        count: int = self._engine.run_trial(run)
        return count

    def _begin_recording(self) -> None:
        self._basis, self._draws, self._is_dropped = _checksum(self._engine.state), list[int](), False
        self.accept(0)

    def try_command(self, command: Any) -> Any:
        """Run a handler, and add a random draw to the state and the result. An Append may refuse or raise instead."""
        engine, draw, luck = self._engine, self._random.getrandbits(32), self._random.random()
        self._draws, self._is_dropped = [*self._draws, draw], False
        if type(command) is Append and luck < _REFUSED_SHARE + _RAISED_SHARE:
            if luck < _RAISED_SHARE:
                raise ValueError(f"{UNLUCKY} {command.call} {draw}")
            return Failure(FAILED, (UNLUCKY, f"{UNLUCKY} {command.call} {draw}"))
        result: Any = engine.handlers[command.__class__](command)
        if type(result) is Failure:
            return result
        engine.state.ticks += draw
        return result and {**result, str(draw): ()}

    def accept(self, result_bytes: int) -> int:
        """End a command or a part."""
        if not self._is_dropped:
            self._engine.state = self._accepted = self._engine.state
        return result_bytes

    def discard(self) -> bool:
        """Drop the changes since the last `accept` from the recording. Return whether there were none."""
        self._is_dropped = self._engine.state != self._accepted
        self.has_leftovers |= self._is_dropped
        self._engine.host.disk.faults["changes_not_undone"] += self._is_dropped
        return not self._is_dropped

    def take_changes(self, *, in_columns: bool) -> bytes:
        """Return the accepted changes, and begin another recording."""
        self._engine.host.disk.faults["recorded_in_format_17" if in_columns else "recorded_in_format_16"] += 1
        is_skipped = bool(self._draws) and self._random.random() < _SKIPPED_SHARE
        changes = msgpack.encode(_Changes(self._basis, self._accepted, self._draws, is_skipped))
        self._begin_recording()
        return changes

    def foresee(self, changes: bytes, since_ms: int) -> bool:
        """Make the changes of a prepared part."""
        self._engine.host.disk.faults["commit_foreseen"] += 1
        self._engine.replay(changes, is_promised=True)
        self._begin_recording()
        return True

    def prune(self) -> bytes | None:
        """Call the engine's `prune` once, and return the next position."""
        return self._shard.prune_ahead(lambda: False)

    def agree(self, others: Sequence[bytes], run: Callable[[], Any]) -> tuple[Any, bytes]:
        """Call `run`. The shards share no data."""
        return run(), b""

    def is_splitting(self) -> bool:
        """Return whether a split is about to change the rows."""
        return not self._shard.range.is_clean

    def drop_dry_run(self) -> None:
        """Do nothing, since no dry run is kept."""


def _checksum(state: State) -> int:
    return crc32(msgpack.encode(state, order="sorted"))
