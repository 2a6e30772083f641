"""The columns of a select, after its groups and windows."""

from collections.abc import Iterator, Sequence

from aegis_replication.sqlite._shards.columns import UNKNOWN, Column, Relation, all_of, always_own
from aegis_replication.sqlite._shards.conditions import Condition
from aegis_replication.sqlite._shards.divisions import Division
from aegis_replication.sqlite._shards.expressions import Expressions, Selected
from aegis_replication.sqlite._shards.proofs import Claim
from aegis_replication.sqlite._shards.scopes import Frame, Level, Scope, hiding_names
from aegis_replication.sqlite._shards.syntax import (
    BOOLEANS,
    Collate,
    Expression,
    Literal,
    Name,
    Result,
    SimpleSelect,
    Star,
    Values,
    Window,
)


class Results:
    """Reads the clauses of a simple select that follow its WHERE. `held` is true of the rows that meet that."""

    def __init__(self, expressions: Expressions, select: SimpleSelect, level: Level, held: Condition) -> None:
        self._expressions, self._select, self._level, self._held = expressions, select, level, held
        self._has_row = Claim()  # that its list is computed only for rows, and not for the group of none

    def read(self, order: Sequence[Expression], scope: Scope) -> Selected:
        """Return what is known about the select, which has this ORDER BY and is within `scope`."""
        select, level, aliases = self._select, self._level, aliases_of(self._select)
        listing = Frame(level, {}, self._in_list)
        relation = self._listed(scope.within(listing))
        # Whether these clauses see the names of outer selects depends on the version of SQLite.
        hidden = scope.within(hiding_names())
        for _, window in select.windows:
            self._expressions.visit([*window.partition, *window.others], hidden.within(listing))
        self._expressions.visit(order, hidden.within(listing._replace(aliases=aliases)))
        terms = [self._term(each, relation, hidden.within(Frame(level, aliases))) for each in select.groups]
        groups = Division(terms, self._held)
        having = Frame(level, aliases, lambda column: groups.after(self._in_list(column)))
        self._expressions.condition(select.having, scope.within(having)).confine(goals := level.goals)
        if not select.groups and (level.is_one_group or select.having):
            columns = [each.only_with(())._replace(not_null=None) for each in relation.columns]
            return Selected(relation._replace(columns=columns), Condition())
        self._has_row.reasons.append(())
        columns = [each.within(goals) for each in relation.columns]
        for division in self._divisions(groups):
            columns = [*map(division.after, columns)]
        return Selected(relation._replace(columns=[*map(self._filtered, columns)]), self._held.seen_from_outside(goals))

    def _in_list(self, column: Column) -> Column:
        """Return a column as the list sees it. An aggregate without GROUP BY gives it nulls if there is no row."""
        return column._replace(not_null=all_of([column.not_null, [self._has_row]]))

    def _listed(self, scope: Scope) -> Relation:
        """Read the list, and return its columns as far as their places are known."""
        columns, is_open = list[Column](), False
        for result in self._select.results:
            if isinstance(result, Star):
                part = self._level.star(result.table)
            else:
                part = Relation([self._expressions.value(result.expression, scope)._replace(name=_name_of(result))])
            columns += () if is_open else part.columns
            is_open |= part.is_open
        return Relation(_without_booleans(columns), is_open)

    def _term(self, term: Expression, relation: Relation, scope: Scope) -> Column:
        """Return the column for a term of GROUP BY, which may be the number of a result."""
        match term:
            case Literal(int(number)) if number:
                return relation.at(number - 1)
        return self._expressions.value(term, scope)

    def _divisions(self, groups: Division) -> Iterator[Division]:
        """Yield the groups, if there are any, and the partitions of each window."""
        if self._select.groups:
            yield groups
        named = dict[str | None, Sequence[Expression]]()
        for name, window in self._select.windows:
            named[name] = () if name in named else _partition_of(window, named)
        for window in self._expressions.windows.pop(self._level, ()):
            found = (self._level.find(each) for each in _partition_of(window, named) if isinstance(each, Name))
            terms = [each or UNKNOWN for each in found]
            yield Division([*map(groups.after, terms)] if self._select.groups else terms, self._held)

    def _filtered(self, column: Column) -> Column:
        """Return a column with what the conditions say about its values."""
        if any(map(column.is_same, self._held.not_null)):
            column = column._replace(not_null=(), is_required=True)
        return column._replace(content=always_own) if self._held.is_false else column


def read_values(expressions: Expressions, values: Values, scope: Scope) -> Iterator[Relation]:
    """Yield the columns for each row of VALUES."""
    scope = scope.within(Frame(Level([])))
    for row in values.rows:
        results = (Result(each, None, f"column{number}") for number, each in enumerate(row, 1))
        columns = [expressions.value(each.expression, scope)._replace(name=_name_of(each)) for each in results]
        yield Relation([each.only_with(()) for each in _without_booleans(columns)])


def aliases_of(select: SimpleSelect) -> dict[str, Expression]:
    """Return the first expression of a select's list for each alias."""
    results = (each for each in reversed(select.results) if isinstance(each, Result))
    return {alias: expression for expression, alias, _ in results if alias is not None}


def _name_of(result: Result) -> str:
    """Return the name by which an outer select knows a result."""
    expression = result.expression
    while isinstance(expression, Collate):
        expression = expression.operand
    if result.alias is not None:
        return result.alias
    return expression.column if isinstance(expression, Name) else result.text


def _without_booleans(columns: Sequence[Column]) -> list[Column]:
    """Return the columns of a select with a number in place of the names TRUE and FALSE, as SQLite does."""
    return [
        column._replace(name=f"column{number}") if Name(column.name) in BOOLEANS else column
        for number, column in enumerate(columns, 1)
    ]


def _partition_of(window: Window, named: dict[str | None, Sequence[Expression]]) -> Sequence[Expression]:
    """Return the terms of a window's PARTITION BY, which it may take from a named one."""
    return window.partition or named.get(window.base, ())
