"""Finds the column that a name means, in the order in which SQLite looks. Where that isn't certain, it is UNKNOWN."""

import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from aegis_replication.sqlite._shards.columns import OPEN, UNKNOWN, Column, Origin, Relation
from aegis_replication.sqlite._shards.proofs import Claim
from aegis_replication.sqlite._shards.schema import ROW_IDS, Table
from aegis_replication.sqlite._shards.syntax import Expression, Join, Name, NamedSelect

_ENCLOSES_ROW_IDS: Final = sqlite3.sqlite_version_info < (3, 45)  # whether a join in parentheses may hide them


class Source:
    """An item of a FROM clause, as it is after the joins that were read so far."""

    row_id: Column | None = UNKNOWN  # None if it certainly has none
    hidden: Mapping[str, Column] = {}  # the columns that a star omits
    inner: Level | None = None  # the items of a join in parentheses
    is_stored = False  # whether the name of a database can precede its own
    join = Join([], None)
    using: Sequence[str] = ()  # also those of NATURAL

    def __init__(self, alias: str | None, relation: Relation) -> None:
        self.alias, self.is_open = alias, relation.is_open
        self._named = dict[str, Column]()
        self._columns = [self._add(each) for each in relation.columns]
        self.goals = {origin.goal for each in self._columns for origin in each.origins}
        self.is_optional = False  # whether an outer join may put nulls in its place
        self._matches: list[Claim] = []  # for each such join, the goal that drops those rows

    @classmethod
    def of_table(cls, alias: str | None, table: Table, columns: Mapping[str, Column]) -> Source:
        """Return the source for a table with these columns, among which is any hidden row id."""
        source = cls(alias, Relation([columns[name] for name in table.columns]))
        source.row_id, source.is_stored = columns.get(table.row_id), True
        if source.row_id:
            source.goals.update(each.goal for each in source.row_id.origins)
        return source

    def _add(self, column: Column) -> Column:
        """Make a column known by its name, and return it. SQLite gives a repeated name a suffix, such as `:1`."""
        column = column._replace(name="") if column.name in self._named else column
        self._named.setdefault(column.name, column)
        return column

    @property
    def has_unnamed(self) -> bool:
        """Whether it has a column whose name isn't known."""
        return "" in self._named

    @property
    def columns(self) -> list[Column]:
        """Its known columns, in order."""
        return [*map(self.joined, self._columns)]

    def make_optional(self, match: Claim) -> None:
        """Note that an outer join may put nulls in its place, unless a goal drops those rows."""
        self.is_optional = True
        self._matches.append(match)
        self.goals.add(match)

    def joined(self, column: Column) -> Column:
        """Return one of its columns as it is after the outer joins. A row in which that is own has found a match."""
        if not self.is_optional:
            return column
        domains = dict.fromkeys(each.domain for each in column.origins)
        origins = [*column.origins, *(Origin(match, domain) for match in self._matches for domain in domains)]
        return column._replace(origins=origins, not_null=None)

    def is_called(self, name: Name) -> bool:
        """Return whether a name has no table, or this one."""
        return name.table is None or (name.table == self.alias and (self.is_stored or not name.has_database))

    def find(self, name: Name) -> Column | None:
        """Return its known column with a name."""
        if self.inner and name.table is not None and (column := self.inner.find(name)):
            return UNKNOWN if name.column in ROW_IDS and _ENCLOSES_ROW_IDS else self.joined(column)
        if not self.is_called(name):
            return None
        if self.has_unnamed and (":" in name.column or not name.column):
            return UNKNOWN
        column = self._named.get(name.column) or self.hidden.get(name.column)
        return column and self.joined(column)


class Level:
    """The names of one select: those of its FROM clause, and then the aliases of its list."""

    def __init__(self, sources: Sequence[Source]) -> None:
        self.sources = sources
        self.is_one_group = False  # whether it may have an aggregate without GROUP BY, and so a row without any

    @property
    def goals(self) -> set[Claim]:
        """The goals that a condition of this select can reach."""
        return set[Claim]().union(*(each.goals for each in self.sources))

    @property
    def merges_names(self) -> bool:
        """Whether it has USING or NATURAL, also in parentheses."""
        return any(
            each.join.using or each.join.is_natural or (each.inner and each.inner.merges_names) for each in self.sources
        )

    @property
    def keeps_right(self) -> bool:
        """Whether it has a RIGHT or FULL JOIN, also in parentheses."""
        return any(each.join.keeps_right or (each.inner and each.inner.keeps_right) for each in self.sources)

    @property
    def is_vague(self) -> bool:
        """Whether a name without a table may mean an unknown column even if a known one has it."""
        return any(each.is_open for each in self.sources) and self.merges_names

    def find(self, name: Name) -> Column | None:
        """Return the column of its FROM clause that has a name; None if it certainly has none."""
        found, called = None, [each for each in self.sources if each.is_called(name)]
        for source in self.sources:
            # A second match is one of USING, because SQLite refuses any other.
            if (column := source.find(name)) and (found is None or source.join.keeps_right):
                found = UNKNOWN if found and source.join.keeps_left else column
        if any(each.is_open for each in called) and (found is None or self.merges_names):
            return UNKNOWN
        if found is None and name.column in ROW_IDS and (having := [each for each in called if each.row_id]):
            return having[0].joined(having[0].row_id or UNKNOWN) if len(having) == 1 else UNKNOWN
        return found

    def star(self, table: str | None) -> Relation:
        """Return the columns for which a star stands, with or without the name of a table."""
        if table is None and self.is_vague:
            return OPEN
        columns = list[Column]()
        for part in self._all_columns() if table is None else self._columns_of(table):
            columns += part.columns
            if part.is_open:
                return Relation(columns, is_open=True)
        return Relation(columns)

    def _columns_of(self, table: str) -> Iterator[Relation]:
        """Yield the columns of each source with an alias."""
        for source in self.sources:
            if source.inner:
                columns, is_open = source.inner.star(table)
                yield Relation([*map(source.joined, columns)], is_open or source.alias == table)
            elif source.alias == table:
                yield Relation(source.columns, source.is_open)

    def _all_columns(self) -> Iterator[Relation]:
        """Yield the columns of each source, with only one for each name of USING."""
        for place, source in enumerate(self.sources):
            if (source.inner and source.inner.merges_names) or (source.join.is_natural and source.has_unnamed):
                yield OPEN
            later = self.sources[place + 1 :]
            merged = {name for each in later for name in each.using}
            is_left_of_right_join = any(each.join.keeps_right for each in later)
            columns = [
                (self.find(Name(each.name)) or UNKNOWN)._replace(name=each.name)
                if is_left_of_right_join and each.name in merged
                else each
                for each in source.columns
                if each.name not in source.using
            ]
            yield Relation(columns, source.is_open)


class Frame(NamedTuple):
    """A select, as one of its clauses sees it."""

    level: Level
    aliases: Mapping[str, Expression] = {}
    adapt: Callable[[Column], Column] | None = None  # returns a column as it is in that clause

    def find(self, name: Name) -> Column | None:
        """Return the column of its FROM clause that has a name."""
        column = self.level.find(name)
        return self.adapt(column) if column and self.adapt else column

    def find_alias(self, name: Name) -> Column | None:
        """Return the column of its list that has a name."""
        if name.table is not None or (expression := self.aliases.get(name.column)) is None:
            return None
        return (self.find(expression) if isinstance(expression, Name) else None) or UNKNOWN


class Definition(NamedTuple):
    """A named select, and those that it can use."""

    named: NamedSelect
    others: Mapping[str, Definition]


class Scope(NamedTuple):
    """The names that an expression can use."""

    view: str = ""  # in whose text it is
    selects: Mapping[str, Definition] = {}
    frames: tuple[Frame, ...] = ()  # the innermost first
    trigger: Level | None = None  # with the rows `new` and `old`
    may_insert: bool = False  # whether rows may be inserted while it is computed

    def within(self, frame: Frame) -> Scope:
        """Return the scope in a further select."""
        return self._replace(frames=(frame, *self.frames))

    def after(self, clause: Sequence[NamedSelect]) -> Scope:
        """Return the scope after a WITH clause, each of whose selects can use all."""
        if not clause:
            return self
        selects = {**self.selects}
        selects.update((each.name, Definition(each, selects)) for each in clause)
        return self._replace(selects=selects)

    def find(self, name: Name) -> tuple[Column, Level | None] | None:
        """Return the column that a name means, and the select that has it; None if it means none."""
        for frame in self.frames:
            if column := frame.find(name):
                return column, frame.level
            if self.trigger and name.table is not None and (column := self.trigger.find(name)):
                return column, None
            if column := frame.find_alias(name):
                return column, frame.level
        return None


def hiding_names() -> Frame:
    """Return a frame behind which no name without a table is certain."""
    return Frame(Level([Source(None, OPEN)]))
