"""The reasons why a statement reads only the rows of its request's keys, and what follows from them."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

from aegis_replication.sqlite._shards.links import Domain
from aegis_replication.sqlite._shards.syntax import Literal, Parameter


class Items(NamedTuple):
    """Each item of a JSON array."""

    array: Literal | Parameter


class LastRowId(NamedTuple):
    """A call of `last_insert_rowid`."""

    span: tuple[int, int]  # in the statement


Value: TypeAlias = Literal | Parameter | Items | LastRowId
"""What is known before a statement runs."""


class Argument(NamedTuple):
    """The fact that a value is one of the request's keys, or the id of one of their rows. It then isn't null."""

    value: Value
    domain: Domain


class Claim:
    """A claim about a statement. It holds if all premises of one of its reasons do."""

    __slots__ = ("reasons",)

    def __init__(self, *reasons: Reason) -> None:
        self.reasons = [*reasons]


Premise: TypeAlias = Claim | Argument
Reason: TypeAlias = Sequence[Premise]

KEYS_SURVIVE: Final = Claim()
"""The claim that a numeric column converts none of the request's keys into another, as it does '007'."""


class Proofs:
    """All ways in which some goals can follow from a statement's values. No claim follows from itself."""

    def __init__(self, goals: Iterable[Premise]) -> None:
        self.arguments: list[Argument] = []
        self._conclusions: list[Claim] = []  # of each reason
        self._counts: list[int] = []  # of its premises
        self._needing: dict[Premise, list[int]] = defaultdict(list)
        pending = [*dict.fromkeys(goals)]
        seen = {*pending}
        for premise in pending:  # which grows
            if isinstance(premise, Argument):
                self.arguments.append(premise)
                continue
            for reason in premise.reasons:
                for each in reason:
                    self._needing[each].append(len(self._counts))
                    if each not in seen:
                        seen.add(each)
                        pending.append(each)
                self._conclusions.append(premise)
                self._counts.append(len(reason))
        self._evident = [claim for claim, count in zip(self._conclusions, self._counts, strict=True) if not count]

    def follow(self, given: Iterable[Premise]) -> set[Premise]:
        """Return the given premises, and the claims that follow from them."""
        missing, known = [*self._counts], set[Premise]()
        pending = [*given, *self._evident]
        while pending:
            if (premise := pending.pop()) not in known:
                known.add(premise)
                for number in self._needing.get(premise, ()):
                    missing[number] -= 1
                    if not missing[number]:
                        pending.append(self._conclusions[number])
        return known
