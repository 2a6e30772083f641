"""The tree of a statement that uses rows. Its names are in lower case, and without quotes.

An expression has a class of its own only if it can name a key, or hides a select. Any other is an Operation.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

from aegis_replication.sqlite._shards.table_uses import Use

DEPTH_MAX: Final = 100
"""The levels of parentheses, CASE and prefix operators in a text, among which a subquery counts twice.

It also limits the selects that use each other, with views and named selects.
"""

TOO_DEEP: Final = f"it is nested too deeply (the limit is {DEPTH_MAX} levels, and a subquery counts twice)"


class Unreadable(Exception):
    """A text isn't wholly understood. The message says why, and has none of the text's values."""


# --- expressions ---


class Literal(NamedTuple):
    """A constant."""

    value: str | int | None  # None for all but texts and decimal integers


class Parameter(NamedTuple):
    """A placeholder."""

    place: int  # in a sequence of parameters
    name: str  # in a dict


class Name(NamedTuple):
    """The name of a column."""

    column: str
    table: str | None = None
    has_database: bool = False


class Collate(NamedTuple):
    """An expression with a collation."""

    operand: Expression
    collation: str


class Cast(NamedTuple):
    """A conversion."""

    operand: Expression
    declared: str  # the type


class Window(NamedTuple):
    """The definition of a window."""

    base: str | None  # the name of the window that it extends
    partition: Sequence[Expression] = ()
    others: Sequence[Expression] = ()  # those of its order and its frame


class Call(NamedTuple):
    """The call of a function."""

    name: str
    arguments: Sequence[Expression]
    others: Sequence[Expression]  # those of its ORDER BY and its FILTER
    window: Window | None
    span: tuple[int, int]  # in the text


class Row(NamedTuple):
    """A row value."""

    items: Sequence[Expression]


class Subquery(NamedTuple):
    """A select whose first row is a value."""

    select: Select


class Exists(NamedTuple):
    """The test whether a select has rows."""

    select: Select


class And(NamedTuple):
    """A chain of ANDs."""

    operands: list[Expression]


class Or(NamedTuple):
    """A chain of ORs."""

    operands: list[Expression]


class Equal(NamedTuple):
    """A comparison by `=`, `IS`, or another spelling of those."""

    left: Expression
    right: Expression
    matches_nulls: bool


class Unequal(NamedTuple):
    """A comparison by `!=`."""

    left: Expression
    right: Expression


class NotNull(NamedTuple):
    """The test whether a value isn't null."""

    operand: Expression


class In(NamedTuple):
    """An IN or a NOT IN. The name of a table counts as a select of all its columns."""

    left: Expression
    right: Select | list[Expression]
    is_negated: bool


class Operation(NamedTuple):
    """Any other operator, a chain of those, a CASE or a RAISE. Its value has no affinity."""

    operands: list[Expression]


Expression: TypeAlias = (
    Literal | Parameter | Name | Collate | Cast | Call | Row | Subquery | Exists
    | And | Or | Equal | Unequal | NotNull | In | Operation
)  # fmt: skip

NULL: Final = Literal(None)
"""The keyword NULL, which only its identity tells from other literals."""

BOOLEANS: Final = Name("true"), Name("false")
"""The names that are constants unless a column has them."""


# --- the FROM clause ---


class TableName(NamedTuple):
    """A table, a view, a named select, or a function that gives rows."""

    use: Use
    has_database: bool
    arguments: Sequence[Expression] = ()


class Join(NamedTuple):
    """An item of a FROM clause, and how it joins those before it."""

    item: TableName | Select | list[Join]
    alias: str | None  # without one, the name of a table
    keeps_left: bool = False  # whether the rows before it remain without a match, as in a LEFT JOIN
    keeps_right: bool = False
    is_natural: bool = False
    on: Expression | None = None
    using: Sequence[str] = ()


# --- statements ---


class Result(NamedTuple):
    """An expression in the list of a select, or of RETURNING."""

    expression: Expression
    alias: str | None
    text: str  # after which SQLite names it, unless it has an alias or is a name


class Star(NamedTuple):
    """All columns of one item of the FROM clause, or of each."""

    table: str | None


class SimpleSelect(NamedTuple):
    """A select without UNION and the like. Its DISTINCT is omitted."""

    results: Sequence[Result | Star]
    joins: Sequence[Join]
    where: Expression | None = None
    groups: Sequence[Expression] = ()
    having: Expression | None = None
    windows: Sequence[tuple[str, Window]] = ()


class Values(NamedTuple):
    """The rows of VALUES."""

    rows: Sequence[Sequence[Expression]]


class NamedSelect(NamedTuple):
    """A select of a WITH clause."""

    name: str
    columns: Sequence[str]  # if it lists them
    select: Select


class Select(NamedTuple):
    """A select, whose arms are combined by UNION, INTERSECT or EXCEPT."""

    named: Sequence[NamedSelect]
    arms: Sequence[SimpleSelect | Values]
    order: Sequence[Expression] = ()
    limits: Sequence[Expression] = ()  # those of LIMIT and OFFSET


class Upsert(NamedTuple):
    """An ON CONFLICT clause."""

    columns: Sequence[Expression]  # of its index
    others: Sequence[Expression]  # its conditions and new values


class Insert(NamedTuple):
    """An insert, or a REPLACE."""

    named: Sequence[NamedSelect]
    target: Use
    select: Select | None
    upserts: Sequence[Upsert]
    returning: Sequence[Result | Star]


class Change(NamedTuple):
    """An update or a delete."""

    named: Sequence[NamedSelect]
    target: Use
    joins: Sequence[Join]
    where: Expression | None
    where_span: tuple[int, int]  # without that word. Without a condition, the empty span where it belongs
    others: Sequence[Expression]  # its new values, its order and its limits
    returning: Sequence[Result | Star]


Statement: TypeAlias = Select | Insert | Change
