"""The reasons that the joins of a FROM clause give to the goals of its items."""

from collections.abc import Callable, Sequence

from aegis_replication.sqlite._shards.columns import OPEN, Relation
from aegis_replication.sqlite._shards.conditions import Condition
from aegis_replication.sqlite._shards.proofs import Claim
from aegis_replication.sqlite._shards.scopes import Level, Source
from aegis_replication.sqlite._shards.syntax import Expression, Name


def apply_joins(level: Level, read: Callable[[Expression | None], Condition]) -> Condition:
    """Join the sources of a select in order, and return what holds in all rows afterwards. `read` reads an ON."""
    held = Condition()
    for source in level.sources[1:]:  # an ON may name a later item, which an outer join may still replace with nulls
        source.is_optional = True
    for place, source in enumerate(level.sources[1:], 1):
        join, before = source.join, level.sources[:place]
        source.is_optional = False
        source.using = _common_names(before, source) if join.is_natural else join.using
        condition = read(join.on)
        if not level.is_vague:
            _equate_names(condition, before, source, is_coalesced=level.keeps_right)
        # The condition confines a side whose rows remain without a match only if those rows don't matter.
        has_left, has_right = Claim(), Claim()
        condition.confine(Level(before).goals, [has_right] * join.keeps_left)
        condition.confine(source.goals, [has_left] * join.keeps_right)
        if join.keeps_left:
            source.make_optional(has_right)
        if join.keeps_right:
            held = Condition()
            for each in before:
                each.make_optional(has_left)
        if not (join.keeps_left or join.keeps_right):
            held.add(condition)
    return held


def enclosed(alias: str | None, inner: Level) -> Source:
    """Return the source for a join in parentheses."""
    # Which column a name of USING means after a RIGHT JOIN in parentheses depends on the version of SQLite.
    is_known = not any(each.is_open for each in inner.sources) and not (inner.merges_names and inner.keeps_right)
    source = Source(alias, Relation([each for part in inner.sources for each in part.columns]) if is_known else OPEN)
    source.inner, source.goals = inner, inner.goals
    return source


def _common_names(before: Sequence[Source], source: Source) -> list[str]:
    """Return the names by which NATURAL joins a source to those before it."""
    names = {column.name for each in before for column in each.columns}
    return [each.name for each in source.columns if each.name and each.name in names]


def _equate_names(condition: Condition, before: Sequence[Source], source: Source, *, is_coalesced: bool) -> None:
    """Add the comparisons of USING to a condition. If several items on the left have a name, SQLite takes the first.

    If the select has a RIGHT JOIN, it takes the first value that isn't null, so the name `is_coalesced`.
    """
    for name in map(Name, source.using):
        left, right = [*filter(None, (each.find(name) for each in before))], source.find(name)
        if left and right and not (is_coalesced and left[1:]):
            condition.equate(left[0], right)
