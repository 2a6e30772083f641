"""The tables of one engine: which exist, which group needs which, and when they can be deleted."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from random import Random

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId
from aegis_replication.errors import CorruptRecord
from aegis_replication.state_machine.references import Reference, decode_reference
from aegis_replication.storage._disk_store import tables
from aegis_replication.storage._disk_store.row_database import RowDatabase, Write
from aegis_replication.storage._disk_store.tables import Header


class TableSpace:
    """Writes to tables, and keeps each one while a store or a durable checkpoint may need it."""

    def __init__(self, engine: RowDatabase, random: Random) -> None:
        self.engine, self._random = engine, random
        self.headers: dict[int, Header] = {}
        with suppress(CorruptRecord):  # `engine.damage` reports it
            self.headers = tables.read_headers(engine)
        # Whether the engine has refused a write. Only `probe` resets it, so the host knows when to wake the replicas.
        self.is_refusing_writes = False
        # By group: the tables that it needs, and those that it will still need once its latest checkpoint is durable.
        self._needed_tables: defaultdict[GroupId, set[int]] = defaultdict(set)
        self._tables_of_next_checkpoint: defaultdict[GroupId, set[int]] = defaultdict(set)
        # By group: the references in its latest checkpoint, until that is durable.
        self._pending_references: dict[GroupId, list[Reference]] = {}
        # By table: the size of the deleted rows in the undo records that a begun checkpoint will release.
        self.releasable_bytes: Counter[int] = Counter()
        # The size of the rows that the stores have read. They share it, because a query may read a store's siblings.
        self.scanned_bytes = 0
        self.splits = 0  # how often a store has split
        self._may_have_garbage = True

    def new_table(self, group: GroupId) -> int:
        """Return an unused table id. Ids are random, so that no checkpoint matches the tables of another engine."""
        table = self._random.randrange(1, 2**64)
        self.keep(group, [table])
        return table

    def keep(self, group: GroupId, kept: Iterable[int]) -> None:
        """Keep tables until a later checkpoint of `group` that doesn't refer to them is durable."""
        for table in kept:
            self._needed_tables[group].add(table)
            self._tables_of_next_checkpoint[group].add(table)

    def header(self, table: int) -> Header:
        """Return the header of a table, which need not have been written yet."""
        return self.headers.get(table) or Header()

    def write(self, table: int, writes: Iterable[Write], **header_changes: int) -> bool:
        """Write to a table and update its header in one batch. Returns False if the engine refuses it."""
        header = replace(self.header(table), **header_changes)
        batch = [*writes, (tables.header_key(table), tables.encode(header))]
        self.is_refusing_writes = self.is_refusing_writes or not self.engine.write(batch)
        if not self.is_refusing_writes:
            self.headers[table] = header
        return not self.is_refusing_writes

    def probe_writable(self) -> None:
        """Find out whether the engine takes writes, by deleting a key that doesn't exist."""
        self.is_refusing_writes = not self.engine.write([(tables.header_key(0), None)])

    def expand_checkpoint_piece(self, piece: bytes) -> Iterator[bytes]:
        """Return the pieces of a full snapshot that one piece of a checkpoint stands for."""
        reference = decode_reference(piece)
        if reference is None:
            return iter([piece])
        return map(tables.encode, filter(None, tables.referenced_rows(self.engine, self.headers, reference)))

    # --- checkpoints ---

    def on_checkpoint_begun(self, group: GroupId, references: list[Reference]) -> None:
        """Record what the checkpoint that `group` has just taken refers to."""
        self._pending_references[group], self._tables_of_next_checkpoint[group] = references, set()
        for reference in references:
            self.keep(group, reference.tables)

    def on_checkpoint_durable(self, group: GroupId) -> None:
        """Release the tables and undo records that only earlier checkpoints of `group` needed."""
        self._needed_tables[group], self._may_have_garbage = set(self._tables_of_next_checkpoint[group]), True
        for reference in self._pending_references.pop(group, ()):
            if header := self.headers.get(reference.table):
                obsolete = range(header.first_undo, reference.batches)
                writes = [(tables.undo_key(reference.table, batch), None) for batch in obsolete]
                # If the write is refused, the next checkpoint repeats it.
                if self.write(reference.table, writes, first_undo=reference.batches) and writes:
                    self.engine.note_garbage(writes[0][0], writes[-1][0], self.releasable_bytes.pop(reference.table, 0))

    def release(self, group: GroupId) -> None:
        """Release the tables of a group whose checkpoints have been deleted."""
        for by_group in (self._needed_tables, self._tables_of_next_checkpoint, self._pending_references):
            by_group.pop(group, None)
        self._may_have_garbage = True

    def collect_garbage(self) -> None:
        """Delete the tables that no group needs."""
        if not self._may_have_garbage:
            return
        unused = sorted(set(self.headers).difference(*self._needed_tables.values()))
        if not unused or self.engine.write([], list(map(tables.key_range, unused))):
            self._may_have_garbage = False
            for table in unused:
                del self.headers[table], self.releasable_bytes[table]

    def reset(self) -> None:
        """Replace a damaged engine by an empty one."""
        self.engine.reset()
        self.headers.clear()
