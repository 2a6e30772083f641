"""What is known about the values of a column or an expression.

A value is *own* in a domain if it is one of the request's keys, or the id of one of their rows. A *goal* is the claim
that one change leaves a statement's outcome as it is. Most changes hide the rows of other keys from one use of a table;
the others drop the unmatched rows of an outer join. Each goal is proven for the statement with the changes of the goals
before it, so all changes can be made together.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from aegis_replication._base.sql_tokens import lower
from aegis_replication.sqlite._shards.links import AFFINITIES, Domain, Traits, links_of, traits_of
from aegis_replication.sqlite._shards.proofs import KEYS_SURVIVE, Argument, Claim, Premise, Reason, Value
from aegis_replication.sqlite._shards.schema import Schema, Table

Content: TypeAlias = Callable[[Domain], Reason | None]
"""Returns the premises under which each value of a column is null, or own in a domain; None if there are none."""


class Origin(NamedTuple):
    """The fact that a goal's change leaves those rows as they are in which a column has an own value."""

    goal: Claim
    domain: Domain


def _no_content(_: Domain) -> None:
    """Return no premises: the values can be any."""


class Column(NamedTuple):
    """The facts about a column or an expression. By default, there are none."""

    name: str = ""  # "" if no name finds it
    traits: Traits = frozenset()
    content: Content = _no_content
    origins: Sequence[Origin] = ()  # only with domains that tolerate its traits
    not_null: Reason | None = None  # the premises under which it is never null
    row: Claim | None = None  # the goal of the table whose link it is, if it still has all its origins
    is_required: bool = False  # whether it is null only where an outer join lacks that table's row

    def own_if(self, domain: Domain) -> Reason | None:
        """Return the premises under which it equals only values that are own in a domain; None if there are none."""
        return self.content(domain) if self.traits <= domain.tolerated else None

    def with_traits(self, traits: Traits) -> Column:
        """Return it with further traits, and without the origins that those spoil."""
        traits |= self.traits
        return self._replace(traits=traits).only_with(
            [each for each in self.origins if traits <= each.domain.tolerated]
        )

    def only_with(self, origins: Sequence[Origin]) -> Column:
        """Return it with only some of its origins."""
        return self if len(origins) == len(self.origins) else self._replace(origins=origins, row=None)

    def within(self, goals: Collection[Claim]) -> Column:
        """Return it with only the origins that have these goals."""
        return self.only_with([each for each in self.origins if each.goal in goals])

    def is_same(self, other: Column) -> bool:
        """Return whether both have origins, and are one column of one item of a FROM clause."""
        return self.content is other.content and bool(self.origins and other.origins)


UNKNOWN: Final = Column(traits=frozenset(("unknown",)))
"""A column that may have any affinity and any collation."""


class Relation(NamedTuple):
    """The columns of a table or a select, in order."""

    columns: Sequence[Column]
    is_open: bool = False  # whether unknown ones may follow

    def at(self, place: int) -> Column:
        """Return the column at a place, from 0."""
        return self.columns[place] if place < len(self.columns) else UNKNOWN

    def renamed(self, names: Sequence[str]) -> Relation:
        """Return it with the names that a view or a named select lists, if there are any."""
        return Relation([self.at(place)._replace(name=name) for place, name in enumerate(names)]) if names else self


OPEN: Final = Relation((), is_open=True)
"""A relation about which nothing is known."""


# The premise under which a parameter isn't null. It is used only beside the premise that the parameter is own.
_IS_CHECKED: Final = Claim(())


def constant(value: Value) -> Column:
    """Return the column for a value that can be checked before the statement runs."""
    return Column(content=lambda domain: [Argument(value, domain)], not_null=[_IS_CHECKED])


def always_own(_: Domain) -> Reason:
    """Return the content of a column that has no value."""
    return ()


def without_affinity(column: Column) -> Column:
    """Return a column that a comparison converts like a parameter, as it does those of `new` and `old`."""

    def content(domain: Domain) -> Reason | None:
        """Return the premises under which it stays own. Only a key that turns from text into a number may not."""
        is_kept = domain.table or "text" in domain.tolerated or column.traits.isdisjoint(("text", "blob"))
        return all_of([column.content(domain), [] if is_kept else [KEYS_SURVIVE]])

    return column.only_with(())._replace(traits=column.traits - AFFINITIES, content=content)


def columns_of(schema: Schema, table: Table, goal: Claim) -> dict[str, Column]:
    """Return the columns for one use of a table, with any hidden row id, by their names."""
    columns, domains = dict[str, Column](), dict[str, list[Domain]]()
    for name, domain in links_of(schema, table) if table.column else ():
        domains.setdefault(name, []).append(domain)
    for name in dict.fromkeys((*table.columns, *filter(None, [table.row_id]))):
        is_required = name in table.required or name in (table.row_id, lower(table.column))
        column = Column(name, not_null=() if is_required else None, is_required=is_required)
        if own := domains.get(name):
            origins = [Origin(goal, each) for each in own]
            column = column._replace(content=partial(_linked, goal, own), origins=origins, row=goal)
        columns[name] = column.with_traits(traits_of(table, name))
    return columns


def _linked(goal: Claim, domains: list[Domain], wanted: Domain) -> Reason | None:
    """Return the content of a link, whose values are own once its table has only own rows."""
    return [goal] if any(map(wanted.has_values_of, domains)) else None


def combined(arms: Sequence[Column]) -> Column:
    """Return the column that has the values of all these. SQLite may give it the traits of any."""
    if len(arms) == 1:
        return arms[0]
    origins = [each for arm in arms for each in arm.origins]
    not_null = all_of([arm.not_null for arm in arms])
    if origins and _IS_CHECKED in (not_null or ()):  # an origin is used without a check of the other arms' values
        not_null = None
    column = Column(arms[0].name, frozenset(), partial(all_own, arms), origins, not_null)
    return column.with_traits(frozenset().union(*(arm.traits for arm in arms)))


def all_own(columns: Sequence[Column], domain: Domain) -> Reason | None:
    """Return the premises under which all these columns equal only own values; None if there are none."""
    return all_of([each.own_if(domain) for each in columns])


def all_of(reasons: Sequence[Reason | None]) -> list[Premise] | None:
    """Return the premises of all these reasons; None if one is missing."""
    return None if None in reasons else [premise for reason in reasons for premise in reason or ()]
