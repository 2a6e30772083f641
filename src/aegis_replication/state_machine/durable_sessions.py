"""Sessions for a machine with its own storage, which deduplicate commands across crashes.

The sessions are stored in the machine's own state, in one transaction with the effects of an entry and its position.
So a crash undoes all three together, and the log restores them together (thesis §5.2, §6.3).
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import Any, TypeAlias, cast

import msgspec

from aegis_replication._base.ids import SessionId
from aegis_replication.errors import UNDECODABLE, StorageError
from aegis_replication.log import NOTHING, Entry, EntryId
from aegis_replication.state_machine.base import CommandMachine, DurableCommandMachine, SessionRows, Steps
from aegis_replication.state_machine.sessions import IDLE_MS, SESSIONS_MAX, SessionMachine, read_session, write_session

_Row: TypeAlias = tuple[int, int, bytes]
"""A stored session: the stamp of its last use, its rank among the sessions used at that stamp, and the session."""

_encode = msgspec.msgpack.Encoder().encode
_ROW_DECODER: msgspec.msgpack.Decoder[_Row] = msgspec.msgpack.Decoder(_Row)


class DurableSessionMachine(SessionMachine):
    """SessionMachine around a DurableCommandMachine. Together they are a DurableMachine."""

    def __init__(self, own: DurableCommandMachine, *, sessions_max: int = SESSIONS_MAX, idle_ms: int = IDLE_MS) -> None:
        super().__init__(cast(CommandMachine, own), sessions_max=sessions_max, idle_ms=idle_ms)
        # The same machine as `inner`, by its own type.
        self.own = own
        # The sessions that the machine stores a row of.
        self._stored_sessions: set[SessionId] = set()
        # Whether `close` and `open` do nothing, while a node that has applied no entry restarts with this machine.
        self.is_kept_open = False

    def open(self) -> EntryId:
        """Load the state and its sessions from the disk, and return the last entry in it."""
        if self.is_kept_open:
            return NOTHING
        term, index = self.own.open()
        try:
            rows = [(*_ROW_DECODER.decode(row), name) for name, row in self.own.sessions()]
            rows.sort(key=lambda row: row[:2])
            self._replace_sessions(OrderedDict((name, read_session(packed)) for _, _, packed, name in rows))
        except UNDECODABLE as error:
            raise StorageError(
                f"the {self.inner.kind} machine's own state at entry {index} holds a session that can't be read "
                f"({error}): restore this node from its peers, under a new name"
            ) from None
        self._stored_sessions = set(self._sessions)
        return EntryId(term, index)

    def apply_in_steps(self, entry: Entry) -> Steps:
        """Apply an entry and commit it with the sessions that it changed. See `base.apply_in_steps`."""
        results = yield from super().apply_in_steps(entry)
        self.own.commit(entry.term, entry.index, self._changed_rows(entry.stamp))
        return results

    def _changed_rows(self, stamp: int) -> dict[SessionId, bytes | None]:
        """Return the rows that the entry of this stamp changed; None for sessions that it made the replicas forget.

        The sessions that it used are the last ones in `_sessions`, in the order of use.
        """
        used: list[SessionId] = []
        for name in reversed(self._sessions):
            if self._sessions[name].used != stamp:
                break
            used.append(name)
        rows: dict[SessionId, bytes | None] = {
            name: _encode((stamp, rank, write_session(self._sessions[name])))
            for rank, name in enumerate(reversed(used))
        }
        self._stored_sessions.update(used)
        if len(self._stored_sessions) > len(self._sessions):
            gone = [name for name in self._stored_sessions if name not in self._sessions]
            self._stored_sessions.difference_update(gone)
            rows.update(dict.fromkeys(gone))
        return rows

    def sync(self, position: EntryId) -> None:
        """Make all entries up to `position` durable."""
        self.own.sync(position.term, position.index)

    def restore_at(self, pieces: Iterable[bytes], position: EntryId) -> None:
        """Replace state, sessions and position by a snapshot's: durably, and as one."""

        def restore_own(stream: Iterator[bytes], sessions: OrderedDict[SessionId, Any]) -> Iterator[None]:
            """Restore the machine with the rows of all sessions, in one step."""
            rows: SessionRows = {
                name: _encode((session.used, rank, write_session(session)))
                for rank, (name, session) in enumerate(sessions.items())
            }
            self.own.restore_at(stream, position.term, position.index, rows)
            return iter(())

        for _ in self._restore_in_steps(pieces, restore_own):
            pass
        self._stored_sessions = set(self._sessions)

    def restore(self, pieces: Iterable[bytes]) -> None:
        """Refuse to restore a state without its position: see `restore_at`."""
        raise AssertionError("a state with its own storage must be restored with a position: use restore_at")

    def close(self) -> None:
        """Close the storage of the wrapped machine."""
        if not self.is_kept_open:
            self.own.close()
