"""Makes a threaded DurableCommandMachine of a StorageEngine."""

import shutil
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, cast

from aegis_replication._server.engines import metadata
from aegis_replication._server.engines.checkpoints import EngineCheckpoints, unpack
from aegis_replication._server.engines.directories import EngineDirectories
from aegis_replication._server.engines.handlers import Handlers
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.log import NOTHING, Entry, EntryId
from aegis_replication.state_machine._threaded import ThreadedMachine
from aegis_replication.state_machine.base import DurableCommandMachine, SessionRows
from aegis_replication.state_machine.own import OwnMachine
from aegis_replication.storage_engine import StorageEngine, TransactionalEngine

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def engine_machine(engine: StorageEngine, replica: ReplicaInfo, measure_files: Callable[[], int]) -> ThreadedMachine:
    """Return the unopened machine of a replica. Raises InvalidArgument for an engine that can't work."""
    adapter = EngineAdapter(engine, replica)
    guarded = cast(DurableCommandMachine, OwnMachine(adapter))
    machine = ThreadedMachine(guarded, readers=engine.readers, finish_copies=adapter.checkpoints.finish_copies)
    if isinstance(engine, TransactionalEngine):  # otherwise each snapshot must hold the whole state
        machine.measure_files = measure_files
    return machine


class EngineAdapter:
    """The DurableCommandMachine of one engine."""

    def __init__(self, engine: StorageEngine, replica: ReplicaInfo) -> None:
        engine.replica = replica
        handlers = Handlers(engine)
        self.engine, self.kind, self.check = engine, engine.kind, engine.check
        self.handlers, self.query = handlers.commands, handlers.query
        self._transactional = engine if isinstance(engine, TransactionalEngine) else None
        self._directories = EngineDirectories(replica.directory, is_kept=self._transactional is not None)
        self.checkpoints = EngineCheckpoints(engine, self._directories.new_temporary)
        self._sessions: dict[bytes, bytes] = {}
        self._is_open = False

    def open(self) -> tuple[int, int]:
        """Open the kept state, or else an empty one, and return its position."""
        self._directories.clean()
        if self._directories.live.exists():
            self._open(self._directories.live)
        else:
            self._install(self._directories.new_temporary(), NOTHING, {})
        if self._transactional is None:
            return 0, 0
        position, self._sessions = metadata.load(self._transactional)
        return position.term, position.index

    def _open(self, directory: Path) -> None:
        """Open the engine on `directory`."""
        self.checkpoints.on_state_changed()
        self.engine.open(directory)
        self._is_open = True

    def close(self) -> None:
        """Close the engine, if it is open."""
        if self._is_open:
            self._is_open = False
            self.engine.close()

    def sessions(self) -> Iterable[tuple[bytes, bytes]]:
        """Return the sessions that `open` has found."""
        sessions, self._sessions = self._sessions, {}
        return sessions.items()

    def begin(self, entry: Entry) -> None:
        """Begin the transaction of an entry."""
        self.checkpoints.on_state_changed()
        self.engine.now = _EPOCH + timedelta(milliseconds=entry.stamp >> 16)
        self.engine.begin()

    def commit(self, term: int, index: int, rows: SessionRows) -> None:
        """Commit the transaction, with the metadata if the engine stores it."""
        if self._transactional is not None:
            metadata.save(self._transactional, EntryId(term, index), rows)
        self.engine.commit()

    def sync(self, term: int, index: int) -> None:
        """Make the state durable at this position. For a plain engine, only a snapshot does that."""
        if self._transactional is not None:
            metadata.save_durably(self._transactional, EntryId(term, index), {})

    def freeze(self) -> Iterator[bytes]:
        """Begin a checkpoint, and return its pieces. They may be read after `checkpoints.finish_copies`."""
        return self.checkpoints.freeze()

    def restore_at(self, pieces: Iterable[bytes], term: int, index: int, rows: SessionRows) -> Iterator[None]:
        """Unpack a checkpoint, and let it take the place of the engine's directory."""
        draft = self._directories.new_temporary()
        try:
            yield from unpack(iter(pieces), draft)
            self._install(draft, EntryId(term, index), rows)
        finally:
            shutil.rmtree(draft, ignore_errors=True)

    def _install(self, draft: Path, position: EntryId, rows: SessionRows) -> None:
        """Continue with the files in `draft`, which get their metadata before they become the state."""
        self.close()
        if self._transactional is not None:
            self._open(draft)
            metadata.replace(self._transactional, position, rows)
            self.close()
        self._directories.install(draft)
        self._open(self._directories.live)
