"""The metadata that a TransactionalEngine stores for its node: the last applied entry, and the sessions."""

from collections.abc import Mapping
from typing import Final

import msgspec

from aegis_replication._base.ids import LogIndex
from aegis_replication.errors import StorageError
from aegis_replication.log import EntryId
from aegis_replication.state_machine.base import SessionRows
from aegis_replication.storage_engine import TransactionalEngine

POSITION: Final = b"position"  # the name of a session is longer


class NotStored(StorageError):
    """An engine hasn't returned the position that it was given."""


def save(engine: TransactionalEngine, position: EntryId, rows: SessionRows) -> None:
    """Store the position and the changed sessions within the current transaction."""
    engine.save_metadata({**rows, POSITION: msgspec.msgpack.encode((position.term, position.index))})


def load(engine: TransactionalEngine) -> tuple[EntryId, dict[bytes, bytes]]:
    """Return the stored position and sessions. Raises NotStored if there is no position."""
    rows = dict(engine.load_metadata())
    if POSITION not in rows:
        raise _not_stored(engine)
    return _decode_position(rows.pop(POSITION)), rows


def index_in(rows: Mapping[bytes, bytes]) -> LogIndex:
    """Return the index of the position among stored rows; 0 if there is none."""
    return _decode_position(rows[POSITION]).index if POSITION in rows else 0


def _decode_position(stored: bytes) -> EntryId:
    """Return a position from its stored form."""
    return EntryId(*msgspec.msgpack.decode(stored, type=tuple[int, int]))


def save_durably(engine: TransactionalEngine, position: EntryId, rows: SessionRows) -> None:
    """Store the position and the changed sessions in a new transaction, and flush it. Raises StorageError."""
    engine.begin()
    save(engine, position, rows)
    engine.commit()
    engine.flush()
    if load(engine)[0] != position:
        raise _not_stored(engine)


def replace(engine: TransactionalEngine, position: EntryId, rows: SessionRows) -> None:
    """Replace all metadata durably."""
    save_durably(engine, position, {**dict.fromkeys(dict(engine.load_metadata())), **rows})


def _not_stored(engine: TransactionalEngine) -> NotStored:
    """Return the error for an engine that loses its metadata."""
    return NotStored(f"`load_metadata` of the {engine.kind} engine must return what `save_metadata` was given")
