"""A key-value machine with its own simulated storage, whose unsynced transactions a power cut can undo."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, cast

from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.simulation.disk import Losing, SimulatedDisk
from aegis_replication.state_machine.base import SessionRows

FAULT_COUNTERS = ("machine_set_back",)

_UNSYNCED_COMMITS_MAX = 40  # transactions; beyond this, the oldest become durable without a sync
_STEPS_PER_PIECE = 20  # so that a restore of a few pieces lasts for many turns


class _State(NamedTuple):
    """The state after one transaction."""

    term: int
    index: int  # type: ignore[assignment]  # the log's, not tuple.index
    rows: dict[bytes, bytes]
    pieces: list[bytes]


class OwnDisk:
    """One machine's storage. Transactions are atomic and ordered; those since the last sync may be lost."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk
        # The first is durable, the last is what a process sees.
        self._states = [_State(0, 0, {}, [])]
        disk.beside.append(self._cut_power)

    @property
    def state(self) -> _State:
        return self._states[-1]

    @property
    def is_synced(self) -> bool:
        return len(self._states) == 1

    def commit(self, state: _State) -> None:
        self._states.append(state)
        if len(self._states) > _UNSYNCED_COMMITS_MAX:
            del self._states[: _UNSYNCED_COMMITS_MAX // 2]

    def sync(self) -> None:
        del self._states[:-1]

    def clear(self) -> None:
        """Discard the state durably."""
        self._states = [_State(0, 0, {}, [])]

    def detach(self) -> None:
        """Take deleted storage out of the disk's power cuts."""
        self._disk.beside.remove(self._cut_power)

    def _cut_power(self, losing: Losing) -> None:
        count = len(self._states)
        kept = 1 if losing == "unsynced" else self._disk.random.randint(1, count)
        if kept < count:
            self._disk.faults["machine_set_back"] += 1
        del self._states[kept:]


class KeyValueOnDisk(KeyValueMachine):
    """A transactional key-value machine. Handlers change memory, and `commit` stores the resulting state."""

    def __init__(self) -> None:
        super().__init__()
        self.disk: OwnDisk  # set when the process starts

    def open(self) -> tuple[int, int]:
        state = self.disk.state
        if state.pieces:
            super().restore(state.pieces)
        return state.term, state.index

    def sessions(self) -> Iterable[tuple[bytes, bytes]]:
        return self.disk.state.rows.items()

    def commit(self, term: int, index: int, rows: SessionRows) -> None:
        kept = {**self.disk.state.rows, **rows}
        self.disk.commit(
            _State(term, index, {name: row for name, row in kept.items() if row is not None}, list(self.freeze()))
        )

    def sync(self, term: int, index: int) -> None:
        self.disk.commit(self.disk.state._replace(term=term, index=index))
        self.disk.sync()

    def restore_at(self, pieces: Iterable[bytes], term: int, index: int, rows: SessionRows) -> None:
        super().restore(pieces)
        self.commit(term, index, {**dict.fromkeys(self.disk.state.rows), **rows})
        self.disk.sync()

    def close(self) -> None:
        pass


class KeyValueInDataDirectory(KeyValueOnDisk):
    """A KeyValueOnDisk as a `PerReplica` machine may be: it is restored in steps, and between them it has no keys."""

    def restore_at(  # type: ignore[override]
        self, pieces: Iterable[bytes], term: int, index: int, rows: SessionRows
    ) -> Iterator[None]:
        KeyValueMachine.restore(self, KeyValueMachine().freeze())
        received = []
        for piece in pieces:
            received.append(piece)
            yield from [None] * _STEPS_PER_PIECE
        super().restore_at(received, term, index, rows)


def own_disk(disk: SimulatedDisk, group: int) -> OwnDisk:
    """Return the storage of the group's machine on `disk`, creating it on first use."""
    if group not in disk.own:
        disk.own[group] = OwnDisk(disk)
    return cast(OwnDisk, disk.own[group])
