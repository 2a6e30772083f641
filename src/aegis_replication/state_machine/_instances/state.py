"""The instances of all classes in one key-value machine: the handlers of their messages, and their snapshots."""

from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final, TypeAlias

import msgspec

from aegis_replication.errors import IncompatibleVersion
from aegis_replication.state_machine._coordination.state import TrackingMachine
from aegis_replication.state_machine._instances import snapshots
from aegis_replication.state_machine._instances.classes import InstanceClass
from aegis_replication.state_machine._instances.messages import (
    CallInstance,
    DeleteInstance,
    InstanceCommand,
    ListInstances,
    QueryInstance,
)
from aegis_replication.state_machine._instances.table import InstanceTable, ResidencyLimits
from aegis_replication.state_machine._snapshot_formats import SnapshotFormat
from aegis_replication.state_machine.base import INVALID, SESSION_EXPIRED, STEP_KEYS, Failure, Steps
from aegis_replication.state_machine.commands import Page
from aegis_replication.state_machine.misdirected import KEYS_AND_VALUES
from aegis_replication.state_machine.store import Cut

_RESULT_LOST: Final = Failure(SESSION_EXPIRED, "the result of this command was lost in a recovery")
_HEAD_DECODER: Final = msgspec.msgpack.Decoder(tuple[str, int, int, int])  # kind, format, tables, 0

Tables: TypeAlias = dict[str, InstanceTable]


class Instances:
    """A table for each class that has instances in this group."""

    def __init__(self, owner: TrackingMachine) -> None:
        self._owner = owner
        self.classes: Mapping[str, InstanceClass] = {}
        self.tables: Tables = {}  # Invariant: between commands, no table is empty.
        # A node refuses a snapshot with a class that it lacks. An offline tool keeps such instances encoded.
        self.requires_classes = False
        # Whether commands are kept for the node that restores the next snapshot. Only for an offline recovery.
        self.defers_commands = False
        self.residency = ResidencyLimits()
        self._is_comparing = False

    def counts(self) -> dict[str, int]:
        """Return the number of instances by class name, assuming that all deferred commands succeed."""
        counts = {}
        for name, table in sorted(self.tables.items()):
            exists = {command.key: isinstance(command, CallInstance) for _, command in table.deferred_commands}
            counts[name] = len(table.rows) + sum(exists[key] - bool(table.rows.get(key)) for key in exists)
        return counts

    # --- commands ---

    def command_handlers(self) -> dict[type, Callable[[Any], Any]]:
        """Return the handler of each command."""
        return {CallInstance: self._apply, DeleteInstance: self._apply}

    def _apply(self, command: InstanceCommand) -> Any:
        """Run a command. Raises IncompatibleVersion if this node lacks the class or can't read the instance."""
        name = command.class_name
        if name not in self.classes and not self.defers_commands:
            raise IncompatibleVersion(f"the log holds a command for {name}, and {explain_missing('this node', name)}")
        table = self.tables.get(name)
        if table is None:
            table = self.tables[name] = self._new_table(self.classes.get(name))
        if self.defers_commands:
            table.deferred_commands.append((self._owner.now_ms, command))
            return _RESULT_LOST
        result = table.apply(self._owner.now_ms, command)
        may_be_empty = type(command) is DeleteInstance or type(result) is Failure
        if may_be_empty and table.is_empty:
            self.replace_tables(self.tables)
        return result if table.work < STEP_KEYS else _yield_work_then_return(table, result)

    def _new_table(self, cls: InstanceClass | None, attribute_names: Collection[str] = ()) -> InstanceTable:
        """Return an empty table on a sibling of the keys' store."""
        return InstanceTable(self._owner.store.open_sibling(), cls, self.residency, attribute_names)

    def replace_tables(self, tables: Tables) -> None:
        """Replace all tables with those of `tables` that aren't empty, and release the stores of all others."""
        self.tables = {name: table for name, table in tables.items() if not table.is_empty}
        self._owner.store.keep_siblings([table.rows for table in self.tables.values()])

    # --- queries ---

    def query_handlers(self) -> dict[type, Callable[[Any], Any]]:
        """Return the handler of each query."""
        return {QueryInstance: self._answer_query, ListInstances: self._answer_query}

    def _answer_query(self, query: QueryInstance | ListInstances) -> Any:
        """Return the result of a query, or a Failure."""
        cls, table = self.classes.get(query.class_name), self.tables.get(query.class_name)
        if cls is None:
            return Failure(INVALID, explain_missing("the node that was asked", query.class_name))
        if isinstance(query, ListInstances):
            return Page((), None) if table is None else table.list_keys(query)
        try:
            instance, count = (table and table.find(query.key)) or (cls.create(), 0)
        except IncompatibleVersion as error:
            return Failure(INVALID, str(error))
        return cls.run_query(instance, count, query.call)

    # --- snapshots and splits ---

    def freeze(self) -> Iterator[bytes]:
        """Return the pieces of all tables as of this call."""
        return _with_head([self._freeze_table(*each) for each in sorted(self.tables.items())])

    def _freeze_table(self, name: str, table: InstanceTable) -> Iterator[bytes]:
        """Return the pieces of one table, for a snapshot or a comparison."""
        if self._is_comparing and table.cls is not None:
            return snapshots.comparable_table(table.cls, table)
        return snapshots.freeze_table(name, table)

    def freeze_for_comparison(self, freeze: Callable[[], Iterator[bytes]]) -> Iterator[bytes]:
        """Call a machine's `freeze` so that it returns the tables in the form in which replicas compare them."""
        self._is_comparing = True
        try:
            return freeze()
        finally:
            self._is_comparing = False

    def read_tables(self, stream: Iterator[bytes]) -> Generator[None, None, tuple[Tables, bytes]]:
        """Read the pieces of `freeze`, if there are any. Return the tables for `adopt`, and the next piece."""
        tables: Tables = {}
        first = next(stream, b"")
        if not is_head(first):
            return tables, first
        for _ in range(_HEAD_DECODER.decode(first)[2]):
            head = snapshots.decode_head(next(stream, b""))
            table = self._new_table(self._class_for(head), head.attribute_names)
            yield from snapshots.restore_table(table, head, stream)
            tables[head.class_name] = table
        return tables, next(stream, b"")

    def _class_for(self, head: snapshots.TableHead) -> InstanceClass | None:
        """Return the class of a stored table. Raises IncompatibleVersion if a node lacks it, or an attribute of it."""
        name, cls = head.class_name, self.classes.get(head.class_name)
        if cls is None and self.requires_classes:
            raise IncompatibleVersion(f"a snapshot holds instances of {name}, and {explain_missing('this node', name)}")
        if cls is not None and (unknown := sorted(set(head.attribute_names) - set(cls.attribute_names))):
            raise IncompatibleVersion(
                f"a snapshot of {name} holds {', '.join(unknown)}, which this class doesn't have: "
                "run the version that wrote it, or a newer one"
            )
        return cls

    def split_off(self, cut: Cut) -> Steps:
        """Remove the instances that `cut` moves, and return them as the pieces of `freeze`."""
        moved: list[Iterable[bytes]] = []
        for name, table in sorted(self.tables.items()):
            if pieces := (yield from snapshots.split_table(name, table, cut)):
                moved.append(pieces)
        self.replace_tables(self.tables)
        return list(_with_head(moved))

    def absorb(self, donor: "Instances") -> Steps:
        """Add the instances of a shard that merges into this one, in steps."""
        for name, source in sorted(donor.tables.items()):
            if name not in self.tables:
                self.tables[name] = self._new_table(source.cls)
            yield from self.tables[name].absorb(source)


def explain_missing(node: str, name: str) -> str:
    """Return the message that `node` was started without the class `name`."""
    name = name[:100]
    return f"{node} has no class {name}: start every node with machines=[{name}] or --machine MODULE:{name}"


def _encode_head(table_count: int) -> bytes:
    """Return the piece that precedes the tables."""
    return msgspec.msgpack.encode((KEYS_AND_VALUES, SnapshotFormat.INSTANCES, table_count, 0))


_HEAD_PREFIX: Final = _encode_head(0)[:-2]


def is_head(piece: bytes) -> bool:
    """Return whether `piece` is the one that precedes the tables."""
    return piece[: len(_HEAD_PREFIX)] == _HEAD_PREFIX


def _with_head(tables: list[Iterable[bytes]]) -> Iterator[bytes]:
    """Return the pieces of `tables` after their common head; no pieces if there are no tables."""
    return chain([_encode_head(len(tables))] if tables else [], *tables)


def _yield_work_then_return(table: InstanceTable, result: Any) -> Steps:
    """Report the table's work as one step, so that the turn may end, and return `result`."""
    work, table.work = table.work, 0
    yield work
    return result
