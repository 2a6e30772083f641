"""RecordedSQLiteEngine, whose log holds the SQL of its handlers instead of their commands."""

from collections.abc import Callable, Collection
from typing import Any

from aegis_replication.errors import InvalidArgument
from aegis_replication.sqlite._engine import SQLiteEngine
from aegis_replication.sqlite._recording import RecordingConnection


class RecordedSQLiteEngine(SQLiteEngine):
    """An `SQLiteEngine` that runs a command's handler only on the leader. This base is experimental.

    The log holds the statements that the handler has run, with their values and its result, and every replica replays
    them. So a handler may use `uuid4()` or `time.time()`, and any deploy may change it. It may run again after an
    election, but takes effect once. A command that records over 8 MiB is refused with `InvalidCommand`.

    To move from or to `SQLiteEngine`, restore a backup.
    """

    skipped_entries: Collection[str] = ()
    """The log entries whose replay has halted every replica, as the error names them. Their commands aren't applied."""

    def _aegis_connect(self, *arguments: Any) -> RecordingConnection:
        """Return a new connection for the writer."""
        if not isinstance(self.skipped_entries, list | tuple | set | frozenset):
            raise InvalidArgument(f"{type(self).__name__}.skipped_entries must be a list of names")
        self.__recorder = RecordingConnection(*arguments)
        return self.__recorder

    def _aegis_record(self, run: Callable[[], Any]) -> tuple[Any, bytes]:
        """Return the result of `run`, and the changes of the handlers that it has called."""
        return self.__recorder.record(run)

    def _aegis_recorded_bytes(self) -> int:
        """Return the size of the changes that the running `_aegis_record` has so far."""
        return self.__recorder.recorded_bytes

    def _aegis_replay(self, changes: bytes) -> None:
        """Make recorded changes. Raises IncompatibleVersion if a statement has another outcome than on the leader."""
        self.__recorder.replay(changes)
