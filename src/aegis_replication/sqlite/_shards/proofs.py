"""The reasons why a statement reads only the rows of its request's keys, and what follows from them."""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple, TypeAlias

from aegis_replication.sqlite._shards.links import Domain
from aegis_replication.sqlite._shards.terms import Value


class Claim:
    """The claim that a column has only values of the request's keys, or that a table gives only their rows.

    Each of its reasons suffices.
    """

    def __init__(self, *reasons: Reason) -> None:
        self.reasons = [*reasons]


class Reason(NamedTuple):
    """A reason that holds if all its premises do. They concern the same domain as the claim, unless it names one."""

    premises: tuple[Claim | Value, ...]
    is_exact: bool = True  # otherwise it shows the intention, but a collation or the like may let other rows pass
    asks: Domain | None = None  # from a column to its table
    gives: Domain | None = None  # from a table to its column


Fact: TypeAlias = tuple[Claim | Value, Domain | None]
Argument: TypeAlias = tuple[Value, Domain]
"""The fact that a value is one of the request's keys, or the id of one of their rows."""


class Proofs:
    """All ways in which some claims about tables can follow from a statement's values."""

    def __init__(self, goals: Iterable[Claim]) -> None:
        self.arguments: list[Argument] = []
        self._steps: list[tuple[Fact, int, bool]] = []  # a conclusion, its number of premises, and its exactness
        self._needing: dict[Fact, list[int]] = defaultdict(list)
        pending: list[Fact] = [(goal, None) for goal in goals]
        seen = {*pending}
        while pending:
            claim, domain = fact = pending.pop()
            if isinstance(claim, Claim):
                for reason in claim.reasons:
                    premises = self._add(fact, reason)
                    pending += premises - seen
                    seen |= premises
            elif domain:
                self.arguments.append((claim, domain))

    def _add(self, fact: Fact, reason: Reason) -> set[Fact]:
        """Add the step from a reason to a fact, and return its premises."""
        domain, is_exact = reason.asks or fact[1], reason.is_exact
        if (given := reason.gives) and domain:
            if given != domain and (given.table or domain.table):
                return set()
            domain, is_exact = None, is_exact and given == domain
        premises: set[Fact] = {(each, domain) for each in reason.premises}
        for each in premises:
            self._needing[each].append(len(self._steps))
        self._steps.append((fact, len(premises), is_exact))
        return premises

    def follow(self, arguments: Iterable[Argument], *, exactly: bool) -> set[Claim | Value]:
        """Return the claims about tables that follow from some arguments."""
        missing = [count if is_exact or not exactly else -1 for _, count, is_exact in self._steps]
        pending: list[Fact] = [
            *arguments,
            *(step[0] for step, count in zip(self._steps, missing, strict=True) if not count),
        ]
        known: set[Fact] = set()
        while pending:
            if (fact := pending.pop()) not in known:
                known.add(fact)
                for number in self._needing.get(fact, ()):
                    missing[number] -= 1
                    if not missing[number]:
                        pending.append(self._steps[number][0])
        return {claim for claim, domain in known if domain is None}
