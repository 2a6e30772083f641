"""What holds in each row for which a condition is true, and the reasons that this gives to goals."""

from collections import defaultdict
from collections.abc import Collection, Sequence

from aegis_replication.sqlite._shards.columns import Column, all_of
from aegis_replication.sqlite._shards.links import Domain
from aegis_replication.sqlite._shards.proofs import Claim, Reason


class Condition:
    """The facts about the rows that meet a condition. A new one has none, like a condition that isn't understood."""

    def __init__(self, *, is_false: bool = False) -> None:
        self.is_false = is_false  # whether no row meets it
        # For each goal, the reasons why its change leaves these rows as they are.
        self.reasons: dict[Claim, list[Reason]] = defaultdict(list)
        self.pairs: list[tuple[Column, Column]] = []  # of links that have the same key, and aren't null
        self.not_null: list[Column] = []

    def add(self, other: Condition) -> None:
        """Add the facts of a condition that the rows also meet."""
        self.is_false |= other.is_false
        for goal, reasons in other.reasons.items():
            self.reasons[goal] += reasons
        self.pairs += other.pairs
        self.not_null += other.not_null

    def limit(self, column: Column, other: Column, premises: Reason = ()) -> None:
        """Add that a column equals a value of another, and isn't null, if some premises hold."""
        reasons = dict[Domain, Reason | None]()
        for goal, domain in column.origins:
            if domain not in reasons:
                reason = all_of([other.own_if(domain), premises])
                # All arms of a UNION share one claim about a list, so that a long one costs linear time.
                reasons[domain] = [Claim(reason)] if reason and reason[1:] else reason
            if (found := reasons[domain]) is not None:
                self.reasons[goal].append(found)

    def equate(self, left: Column, right: Column, *, matches_nulls: bool = False) -> None:
        """Add that two columns are equal. With IS, that says something only if one of them is never null."""
        for premises in (left.not_null, right.not_null) if matches_nulls else [()]:
            if premises is not None:
                self.limit(left, right, premises)
                self.limit(right, left, premises)
            if premises is not None and not premises:
                self.not_null += left, right
                self.pairs += [(left, right)] * _are_links_of_one_domain(left, right)

    def confine(self, goals: Collection[Claim], premises: Reason = ()) -> None:
        """Give their reasons to some goals, if only the rows that meet the condition matter once `premises` hold."""
        for goal in goals if self.is_false else self.reasons:
            if goal in goals:
                goal.reasons += ([*reason, *premises] for reason in ([()] if self.is_false else self.reasons[goal]))

    def seen_from_outside(self, goals: Collection[Claim]) -> Condition:
        """Return what holds around a select with these goals, if one of its rows meets the condition."""
        outer = Condition(is_false=self.is_false)
        outer.reasons.update((goal, reasons) for goal, reasons in self.reasons.items() if goal not in goals)
        return outer


def either(branches: Sequence[Condition]) -> Condition:
    """Return the facts about the rows that meet at least one of some conditions."""
    possible = [each for each in branches if not each.is_false]
    found = Condition(is_false=not possible)
    for goal in possible[0].reasons if possible else ():
        if all(goal in each.reasons for each in possible):
            found.reasons[goal].append([Claim(*each.reasons[goal]) for each in possible])
    return found


def _are_links_of_one_domain(left: Column, right: Column) -> bool:
    """Return whether two columns are links whose equal values belong to one key."""
    if not (left.row and right.row):
        return False
    traits = left.traits | right.traits
    return any(
        one.domain.has_values_of(other.domain) and traits <= one.domain.tolerated & other.domain.tolerated
        for one in left.origins
        for other in right.origins
    )
