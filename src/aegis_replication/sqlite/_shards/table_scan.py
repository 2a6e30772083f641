"""A scan of one table, page by page, between the commands that change it."""

from typing import Final

from xxhash import xxh3_64_intdigest

from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.sqlite._connection import GuardedConnection
from aegis_replication.sqlite._shards.faults import StrayRows
from aegis_replication.sqlite._shards.schema import Table
from aegis_replication.sqlite._shards.walk import Value, Walk, as_sql, as_value, values_of
from aegis_replication.sqlite._tables import quoted

PAGE_ROWS: Final = 500
_HASH_MASK: Final = 2**64 - 1


class TableScan:
    """Counts the misplaced rows of a sharded table, or hashes the rows of a shared one."""

    def __init__(self, table: Table, replica: ReplicaInfo) -> None:
        self.table, self.is_done, self.row_count = table, False, 0
        self.strays = StrayRows(table, replica)
        self.hash = 0  # the same for any order of the rows
        self._bound: tuple[Value, ...] = ()  # the rows before this primary key are left, or before this start of one

    def advance(self, db: GuardedConnection) -> None:
        """Read the next page, backwards. A table whose rows have no name is one page."""
        table, walk = self.table, Walk(db, self.table)
        values = [f"cast(quote({quoted(each)}) as blob)" for each in table.columns]
        values = [table.placement.valid_key_of("new")] if table.column else values
        left, limit = walk.before(self._bound), -1 if walk.has_ties else PAGE_ROWS
        columns = ", ".join([*values, *map(as_value, walk.columns)])
        page = f"select {columns} from {walk.source} where {as_sql(left)} order by {walk.backwards} limit {limit}"
        rows = db.own(page, *values_of(left))
        if table.column:
            self.strays.count([row[0] for row in rows])
        else:
            self.hash = (self.hash + sum(xxh3_64_intdigest(b",".join(row[: len(values)])) for row in rows)) & _HASH_MASK
        last = rows[-1][len(values) :] if len(rows) == limit else ()
        self._bound = tuple(map(Value, last[::2], last[1::2])) or self._bound[:-1]
        self.is_done, self.row_count = not self._bound, self.row_count + len(rows)
