"""A key that no workload reads, whose value the operator changes in single replicas behind the cluster's back."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from aegis_replication._core.replica.replica import Replica
from aegis_replication._server.offline.backup_contents import BackupKeys
from aegis_replication.errors import Unavailable
from aegis_replication.sqlite._connection import is_in_transaction
from aegis_replication.storage.backup_file import BackupReader
from tests.lifecycle.disks import SQLITE_NAME
from tests.lifecycle.nodes import Node


@dataclass
class Canary:
    key: str
    value: bytes  # the right one
    group: int

    def replica(self, node: Node) -> Replica:
        """Return a node's replica of the key's group. Raises Unavailable unless it has a state."""
        replica = node.running.groups.replicas.get(self.group) if node.running else None
        if not (replica and replica.commands.status.is_usable):
            raise Unavailable(f"{node.name} has no state of group {self.group}")
        return replica

    def damage(self, node: Node) -> None:
        """Give a node's replica the value `wrong_value(node)`, as faulty hardware would."""
        state, wrong = self._state(node), wrong_value(node)
        if isinstance(state, Path):  # through the engine's own connection, or it would notice an edit
            writer = self.replica(node).commands.parts.own._machine.engine._aegis_writer
            writer.settle()
            if is_in_transaction(writer):
                raise Unavailable(f"{node.name} is applying a batch")
            writer.own("update registers set value = ? where key = ?", wrong, self.key)
        elif isinstance(state, dict):
            state[self.key] = wrong
        else:
            state.put(key := self.key.encode(), (wrong, *state.get(key)[1:]))

    def edit(self, node: Node, file: Path) -> None:
        """Write `wrong_value(node)` into the file of an SQLite engine, as another program."""
        _execute(file, "update registers set value = ? where key = ?", wrong_value(node), self.key)

    def file_on(self, node: Node) -> Path:
        """Return the file of a node's SQLite engine."""
        return self._state(node)

    def value_on(self, node: Node) -> bytes | None:
        """Return the value in a node's replica, even if that answers no client."""
        return self.value_in(self._state(node))

    def kept_values(self, node: Node, *, may_be_torn: bool) -> list[bytes | None]:
        """Return the value in each copy that a node keeps of the group, read as the manual says."""
        copies = kept_copies(node, self.group)
        return [self.value_in(_read_copy(path, may_be_torn=may_be_torn)) for path in copies]

    def _state(self, node: Node) -> Any:
        """Return the store of the keys, the values of an engine, or the file of an SQLite engine."""
        parts = self.replica(node).commands.parts
        if parts.rows is not None:
            return parts.rows.store
        engine = parts.own._machine.engine
        return engine.values if hasattr(engine, "values") else engine._directory / SQLITE_NAME

    def value_in(self, state: Any) -> bytes | None:
        """Return the value in a store, in the values of an engine, or in an SQLite file."""
        if isinstance(state, Path):
            return _execute(state, "select max(value) from registers where key = ?", self.key)[0][0]
        if isinstance(state, dict):
            return state.get(self.key)
        return (item := state.get(self.key.encode())) and item[0]


def wrong_value(node: Node) -> bytes:
    """Return the value of a node's damaged replica. No two of them agree."""
    return f"wrong on {node.name}".encode()


def kept_copies(node: Node, group: int | str = "*") -> list[Path]:
    """Return the copies that a node keeps of states that have differed."""
    places = "snapshots", "machines/outvoted"
    return sorted(path for place in places for path in node.disk.path.glob(f"{place}/outvoted-{group}-*"))


def _read_copy(path: Path, *, may_be_torn: bool) -> Path | dict[str, bytes]:
    if path.is_file():
        with BackupReader(str(path)) as backup:
            return {row[0].decode("latin-1"): row[1] for rows in BackupKeys(backup) for row in rows}
    if (path / SQLITE_NAME).exists():
        return path / SQLITE_NAME
    excused = (FileNotFoundError, msgspec.DecodeError) if may_be_torn else FileNotFoundError
    try:
        return msgspec.msgpack.decode((path / "state").read_bytes())[0]
    except excused:
        return {}


def _execute(path: Path, statement: str, *values: object) -> list[Any]:
    """Run a statement as another program would. Raises Unavailable while the engine writes, or on damage."""
    try:
        with closing(sqlite3.connect(f"file:{path}?mode=rw", uri=True, timeout=0)) as db, db:
            return db.execute(statement, values).fetchall()
    except sqlite3.DatabaseError as error:
        raise Unavailable(f"{path}: {error}") from None
