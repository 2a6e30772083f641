"""Finds what is known about the value of an expression, and about the rows for which a condition is true."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, assert_never

from aegis_replication.sqlite._shards.columns import (
    UNKNOWN,
    Column,
    Relation,
    all_of,
    combined,
    constant,
    without_affinity,
)
from aegis_replication.sqlite._shards.conditions import Condition, either
from aegis_replication.sqlite._shards.links import AFFINITIES, Traits
from aegis_replication.sqlite._shards.proofs import LastRowId
from aegis_replication.sqlite._shards.schema import Schema, affinity_of
from aegis_replication.sqlite._shards.scopes import Level, Scope
from aegis_replication.sqlite._shards.syntax import (
    BOOLEANS,
    And,
    Call,
    Cast,
    Collate,
    Equal,
    Exists,
    Expression,
    In,
    Literal,
    Name,
    NotNull,
    Operation,
    Or,
    Parameter,
    Row,
    Select,
    Subquery,
    Unequal,
    Window,
)

_HINTS: Final = "likely", "unlikely", "likelihood"  # SQLite replaces these functions with their first argument


class Selected(NamedTuple):
    """What is known about a select."""

    relation: Relation
    if_any: Condition  # which holds around it if it has a row


class Expressions:
    """Reads each expression of a statement once. `select` reads a subquery."""

    def __init__(self, schema: Schema, select: Callable[[Select, Scope], Selected]) -> None:
        self._schema, self._select = schema, select
        self.windows: dict[Level, list[Window]] = {}  # that each select uses
        # For each name so far, the outermost select that may have its column; None where SQLite may drop names.
        self._named: list[Level | None] = []

    # --- values ---

    def value(self, expression: Expression, scope: Scope) -> Column:
        """Return what is known about an expression's value."""
        match expression:
            case Literal(None):
                return Column()
            case Literal() | Parameter():
                return constant(expression)
            case Name():
                return self._column(expression, scope)
            case Collate(operand, collation):
                return self.value(operand, scope).with_traits(frozenset([collation.upper()]) - {"BINARY"})
            case Cast(operand, declared):
                return Column(traits=self.visit([operand], scope) | {affinity_of(declared or "numeric")})
            case Call():
                return self._call(expression, scope)
            case Subquery(select):
                return _as_value(self._select(select, scope).relation.at(0))
            case Exists(select):
                self._select(select, scope)
                return Column()
            case In():
                return Column(traits=self._membership(expression, scope, None))
            case Equal(left, right) | Unequal(left, right):
                return Column(traits=self.visit([left, right], scope))
            case NotNull(operand):
                return Column(traits=self.visit([operand], scope))
            case And(operands):
                self._named += [None] * _is_folded(expression)
                return Column(traits=self.visit(operands, scope))
            case Or(operands) | Operation(operands):
                return Column(traits=self.visit(operands, scope))
            case Row(items):
                self.visit(items, scope)
                return UNKNOWN
        assert_never(expression)

    def visit(self, expressions: Iterable[Expression], scope: Scope) -> Traits:
        """Read some operands, and return the traits that an operator may take from them, which are no affinities."""
        traits = set[str]()
        for each in expressions:
            if not isinstance(each, Literal | Parameter):  # spares the calls for a long list of values
                traits |= self.value(each, scope).traits
        return _collations(traits)

    def _column(self, name: Name, scope: Scope) -> Column:
        """Return the column that a name means. Without one, it is TRUE, FALSE, or a text in double quotes."""
        found = scope.find(name)
        if found is None and name in BOOLEANS:
            return Column()
        column, level = found or (UNKNOWN, None)
        if not column.name:  # it is unknown
            self._named.append(scope.frames[-1].level)
        elif level:
            self._named.append(level)
        return column

    def _call(self, call: Call, scope: Scope) -> Column:
        """Return what is known about the result of a function."""
        start = len(self._named)
        arguments = [self.value(each, scope) for each in call.arguments]
        self.visit(call.others, scope)
        if call.window:
            self.windows.setdefault(scope.frames[0].level, []).append(call.window)
            self.visit([*call.window.partition, *call.window.others], scope)
        elif not self._schema.aggregates.isdisjoint((call.name, count) for count in (len(arguments), -1)):
            self._note_aggregate({*self._named[start:]}, scope)
        match "" if call.name in self._schema.own_functions else call.name, arguments:
            case "min" | "max", [argument]:
                return _as_value(argument)
            case "last_insert_rowid", [] if not (scope.view or scope.trigger or scope.may_insert):
                return constant(LastRowId(call.span))
        traits = frozenset[str]().union(*(each.traits for each in arguments))
        return Column(traits=traits if call.name in _HINTS else _collations(traits))

    def _note_aggregate(self, named: set[Level | None], scope: Scope) -> None:
        """Mark the selects to which an aggregate may belong. SQLite takes the innermost of those that it names."""
        levels = [each.level for each in scope.frames]
        places = [at for at, each in enumerate(levels) if each in named] or [0]
        for level in levels[: places[-1 if None in named else 0] + 1]:
            level.is_one_group = True

    def _row(self, expression: Expression, scope: Scope) -> Relation:
        """Return the columns of a row value, or else the only one."""
        if isinstance(expression, Subquery):
            columns, is_open = self._select(expression.select, scope).relation
            return Relation([*map(_as_value, columns)], is_open)
        return Relation([self.value(each, scope) for each in _items(expression)])

    def _member(self, item: Expression, scope: Scope) -> Relation:
        """Return the columns for an item in the list of an IN. There, a column loses its affinity, unless in a row."""
        if isinstance(item, Name):
            return Relation([without_affinity(self.value(item, scope))])
        return self._row(item, scope)

    # --- conditions ---

    def condition(self, expression: Expression | None, scope: Scope) -> Condition:
        """Return what holds in the rows for which an expression is true."""
        found = Condition()
        match expression:
            case None:
                pass
            case And(operands):
                self._named += [None] * _is_folded(expression)
                for each in operands:
                    found.add(self.condition(each, scope))
            case Or(operands):
                return either([self.condition(each, scope) for each in operands])
            case Literal() | Name() | Equal(Literal(), Literal()) | Unequal(Literal(), Literal()):
                self.value(expression, scope)
                found.is_false = _is_false(expression, scope)
            case Equal():
                self._equality(expression, scope, found)
            case In(is_negated=False):
                self._membership(expression, scope, found)
            case Exists(select):
                return self._select(select, scope).if_any
            case NotNull(operand):
                found.not_null.append(self.value(operand, scope))
            case _:
                self.value(expression, scope)
        return found

    def _equality(self, equal: Equal, scope: Scope, found: Condition) -> None:
        """Add the facts of a comparison to a condition."""
        left, right = self._row(equal.left, scope), self._row(equal.right, scope)
        for one, other in zip(left.columns, right.columns, strict=False):
            if one.origins and isinstance(equal.right, Name):  # between two columns, the left one's collation counts
                other = other._replace(traits=other.traits & (AFFINITIES | UNKNOWN.traits))
            found.equate(one, other, matches_nulls=equal.matches_nulls)

    def _membership(self, test: In, scope: Scope, found: Condition | None) -> Traits:
        """Read an IN, and return its traits. `found` gets its facts, if only its truth matters."""
        left = self._row(test.left, scope).columns
        if isinstance(test.right, Select):
            rows = [self._select(test.right, scope).relation]
            for place, column in enumerate(left):
                _confine_members(rows[0].at(place), column, is_null_false=found is not None)
        else:
            rows = [self._member(each, scope) for each in test.right]
            self._named += [None] * _is_folded(test)
        members = [combined([row.at(place) for row in rows]) for place in range(len(left))] if rows else []
        if found is not None:
            found.is_false = not rows
            for column, member in zip(left, members, strict=False):
                found.limit(column, member)
                found.not_null.append(column)
        return _collations(trait for each in (*left, *members) for trait in each.traits)


def _confine_members(member: Column, sought: Column, *, is_null_false: bool) -> None:
    """Give reasons to the goals of the select of an IN, of whose rows only those with the sought value matter.

    If either column is null, the result is null instead of false, and so depends on the other rows too.
    """
    premises = () if is_null_false else all_of([member.not_null, sought.not_null])
    if premises is not None:
        condition = Condition()
        condition.limit(member, sought, premises)
        condition.confine({each.goal for each in member.origins})


def _as_value(column: Column) -> Column:
    """Return the column for a value that is taken from some row of another, or is null."""
    return Column(traits=column.traits, content=column.content)


def _items(expression: Expression) -> Sequence[Expression]:
    """Return the items of a row value, or else the expression itself."""
    return expression.items if isinstance(expression, Row) else [expression]


def _collations(traits: Iterable[str]) -> Traits:
    """Return some traits without their affinities."""
    return frozenset(traits) - AFFINITIES


def _is_folded(expression: Expression) -> bool:
    """Return whether SQLite may take an expression for a constant before it looks up the names, as in `x and 0`."""
    match expression:
        case Literal() | In(right=[]):
            return True
        case And(operands):
            return any(map(_is_folded, operands))
    return False


def _is_false(expression: Expression, scope: Scope) -> bool:
    """Return whether an expression is one of the usual ways to write a condition that no row meets."""
    match expression:
        case Literal(0):
            return True
        case Name("false", None, False):
            return scope.find(expression) is None
        case Equal(Literal(int(left)), Literal(int(right))):
            return left != right
        case Unequal(Literal(int(left)), Literal(int(right))):
            return left == right
    return False
