"""Sessions for a machine with its own storage, which deduplicate commands across crashes.

The sessions are stored in the machine's own state, in one transaction with the effects of an entry and its position.
So a crash undoes all three together, and the log restores them together (thesis §5.2, §6.3).
"""

from collections import OrderedDict
from collections.abc import Generator, Iterable, Iterator
from itertools import chain
from types import GeneratorType
from typing import Any, Final, cast

import msgspec

from aegis_replication._base.ids import SessionId
from aegis_replication.errors import UNDECODABLE, CorruptRecord, InvalidArgument, StorageError
from aegis_replication.log import NOTHING, Entry, EntryId
from aegis_replication.state_machine.base import (
    REFUSED,
    CommandMachine,
    DurableCommandMachine,
    Failure,
    SessionRows,
    Steps,
)
from aegis_replication.state_machine.commands import SESSION_BYTES
from aegis_replication.state_machine.sessions import (
    IDLE_MS,
    SESSIONS_MAX,
    SessionMachine,
    checkpoint_head,
    read_session,
    write_session,
)

FORMAT_RESULT_ROWS: Final = 16
"""The first format of entries whose large results get rows of their own, so that no later commit writes them again."""

_INLINE_RESULT_BYTES_MAX: Final = 1_024  # no less than a Failure counts for, because those stay in their session's row
_RESULT_PREFIX: Final = b"results/"


class _Row(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A stored session."""

    used: int  # the stamp of its last use
    rank: int  # among the sessions that were used at that stamp
    packed: bytes
    large: tuple[
        int, ...
    ] = ()  # the sequences whose results have rows of their own. It is stored only if there are any


_encode = msgspec.msgpack.Encoder().encode
_ROW_DECODER: msgspec.msgpack.Decoder[_Row] = msgspec.msgpack.Decoder(_Row)
_RESTORING_FAILURE: Final = Failure(REFUSED, "this node is loading a snapshot: try again, or use another node")


class DurableSessionMachine(SessionMachine):
    """SessionMachine around a DurableCommandMachine. Together they are a DurableMachine."""

    def __init__(self, own: DurableCommandMachine, *, sessions_max: int = SESSIONS_MAX, idle_ms: int = IDLE_MS) -> None:
        super().__init__(cast(CommandMachine, own), sessions_max=sessions_max, idle_ms=idle_ms)
        # The sessions that the machine stores a row of.
        self._stored_sessions: set[SessionId] = set()
        # The results that have rows of their own, by session and sequence.
        self._stored_results: dict[SessionId, dict[int, Any]] = {}
        # The format of the last applied entry.
        self._format = 0
        # Whether `close` and `open` do nothing, while a node that has applied no entry restarts with this machine.
        self.is_kept_open = False
        self._is_open = False
        # The remaining steps of the machine's `restore_at`. Until they end, its state may be half replaced.
        self._restoring: Generator[Any, None, Any] | None = None

    @property
    def own(self) -> DurableCommandMachine:
        """The machine `inner`, typed as a DurableCommandMachine."""
        return cast(DurableCommandMachine, self.inner)

    @own.setter
    def own(self, machine: DurableCommandMachine) -> None:
        """Replace the machine."""
        self.inner = cast(CommandMachine, machine)

    def open(self) -> EntryId:
        """Load the state and its sessions from the disk, and return the last entry in it."""
        if self.is_kept_open:
            return NOTHING
        position = self.own.open()
        self._is_open = True
        try:
            term, index = position
        except TypeError, ValueError:
            raise InvalidArgument(
                f"`open` of the {self.inner.kind} machine returned {position!r:.80}: return the stored term and index, "
                "or (0, 0) for a new state"
            ) from None
        try:
            self._load_sessions(dict(self.own.sessions()))
        except UNDECODABLE as error:
            raise StorageError(
                f"the {self.inner.kind} machine's own state at entry {index} holds a session that can't be read "
                f"({error}): if `load_metadata` or `sessions` also returns the machine's own keys, leave them out; "
                "otherwise, restore this node from its peers, under a new name"
            ) from None
        return EntryId(term, index)

    def _load_sessions(self, stored: dict[bytes, bytes]) -> None:
        """Continue with the sessions in the `stored` rows. Raises MsgspecError if a row is damaged or missing."""
        rows = {name: _ROW_DECODER.decode(row) for name, row in stored.items() if not _is_result_key(name)}
        sessions: OrderedDict[SessionId, Any] = OrderedDict()
        self._stored_sessions, self._stored_results = set(rows), {}
        for name, row in sorted(rows.items(), key=lambda each: (each[1].used, each[1].rank)):
            large = [(sequence, stored.get(_result_key(name, sequence), b"")) for sequence in row.large]
            if not all(result for _, result in large):
                raise msgspec.DecodeError("the row of one of its results is missing")
            sessions[name] = session = read_session(row.packed, large)
            if large:
                self._stored_results[name] = {sequence: session.results[sequence] for sequence in row.large}
        self._replace_sessions(sessions)

    def apply_in_steps(self, entry: Entry) -> Steps:
        """Apply an entry and commit it with the sessions that it changed. See `base.apply_in_steps`."""
        self._format = entry.format
        results = yield from super().apply_in_steps(entry)
        self.own.commit(entry.term, entry.index, self._changed_rows(entry.stamp))
        return results

    def _changed_rows(self, *stamps: int) -> dict[SessionId, bytes | None]:
        """Return the rows that the entries of these stamps changed; None for sessions that the replicas forgot.

        The sessions that they used are the last ones in `_sessions`, in the order of use.
        """
        used: list[SessionId] = []
        for name in reversed(self._sessions):
            if self._sessions[name].used not in stamps:
                break
            used.append(name)
        rows: dict[bytes, bytes | None] = {}
        for rank, name in enumerate(reversed(used)):
            session, large = self._sessions[name], {}
            if session.bytes > _INLINE_RESULT_BYTES_MAX and self._format >= FORMAT_RESULT_ROWS:
                weights = session.weights
                large = {each: session.results[each] for each in weights if weights[each] > _INLINE_RESULT_BYTES_MAX}
            row = session.used, rank, write_session(session, large)
            rows[name] = _encode((*row, sorted(large)) if large else row)
            if large or name in self._stored_results:
                rows |= self._changed_result_rows(name, large)
        self._stored_sessions.update(used)
        if len(self._stored_sessions) > len(self._sessions):
            gone = [name for name in self._stored_sessions if name not in self._sessions]
            self._stored_sessions.difference_update(gone)
            for name in gone:
                rows |= {name: None} | self._changed_result_rows(name, {})
        return rows

    def _changed_result_rows(self, name: SessionId, large: dict[int, Any]) -> dict[bytes, bytes | None]:
        """Return the rows that change if exactly the `large` results of a session are to have their own."""
        stored = self._stored_results.pop(name, {})
        if large:
            self._stored_results[name] = large
        # A session that was forgotten and opened again since the last commit can have another result for a sequence.
        new = {_result_key(name, each): _encode(large[each]) for each in large if stored.get(each) is not large[each]}
        return {_result_key(name, each): None for each in stored if each not in large} | new

    def sync(self, position: EntryId) -> None:
        """Make all entries up to `position` durable."""
        self.own.sync(position.term, position.index)

    def checkpoint(self) -> Iterator[bytes]:
        """Return the pieces of a snapshot that only refers to the machine's storage, as of the last `sync`."""
        more = getattr(self.inner, "checkpoint_pieces", list)  # see `OwnMachine`
        return iter([checkpoint_head(self.inner.kind), *more()])

    def query(self, query: bytes) -> Any:
        """Return the answer to an encoded query, or a Failure. Changes nothing."""
        return self.inner.query(query) if self._restoring is None else _RESTORING_FAILURE

    def restore_at(self, pieces: Iterable[bytes], position: EntryId) -> None:
        """Replace state, sessions and position by a snapshot's: durably, and as one."""
        for _ in self.restore_at_in_steps(pieces, position):
            pass

    def restore_at_in_steps(self, pieces: Iterable[bytes], position: EntryId) -> Iterator[None]:
        """Do as `restore_at` in the steps of the wrapped machine. Raises CorruptRecord for a checkpoint."""

        def restore_own(stream: Iterator[bytes], sessions: OrderedDict[SessionId, Any]) -> Iterator[None]:
            """Restore the machine with the rows of all sessions."""
            rows: SessionRows = {
                name: _encode((session.used, rank, write_session(session)))
                for rank, (name, session) in enumerate(sessions.items())
            }
            steps = self.own.restore_at(stream, position.term, position.index, rows)
            if isinstance(steps, GeneratorType):
                self._restoring = steps
                for _ in steps:
                    yield
                self._restoring = None

        self._abandon_restore()
        stream = iter(pieces)
        if (head := next(stream, b"")) == checkpoint_head(self.inner.kind):
            files = f"the files of the {self.inner.kind} machine"
            raise CorruptRecord(files, 0, f"its state at entry {position.index}", "an older or empty state")
        yield from self._restore_in_steps(chain([head], stream), restore_own)
        self._stored_sessions, self._stored_results = set(self._sessions), {}
        self._is_open = True  # also if the former files were too damaged to be opened

    def _abandon_restore(self) -> None:
        """Let the wrapped machine undo a restore that will not be finished."""
        steps, self._restoring = self._restoring, None
        if steps is not None:
            steps.close()

    def restore(self, pieces: Iterable[bytes]) -> None:
        """Refuse to restore a state without its position: see `restore_at`."""
        raise AssertionError("a state with its own storage must be restored with a position: use restore_at")

    def close(self) -> None:
        """Close the storage of the wrapped machine, if it is open."""
        if self._is_open and not self.is_kept_open:
            self._is_open = False
            self._abandon_restore()
            self.own.close()


def _result_key(name: SessionId, sequence: int) -> bytes:
    """Return the key of a large result's row. It is longer than the name of any session."""
    return _RESULT_PREFIX + name + sequence.to_bytes(8)


def _is_result_key(key: bytes) -> bool:
    """Return whether `key` is from `_result_key`."""
    return len(key) > SESSION_BYTES and key.startswith(_RESULT_PREFIX)
