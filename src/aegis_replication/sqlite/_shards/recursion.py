"""The columns of a named select that uses itself, whose values are own by induction."""

from functools import partial

from aegis_replication.sqlite._shards.columns import OPEN, Column, Relation, all_own, combined
from aegis_replication.sqlite._shards.links import Domain
from aegis_replication.sqlite._shards.proofs import Claim, Proofs, Reason


class Recursion:
    """One use of a named select, from the time when its arms are read.

    Its columns have no origins, because a row that doesn't matter may lead to one that does.
    """

    def __init__(self) -> None:
        self.arms: list[Relation] = []  # those that were read so far
        self.is_used = False  # whether the select has used itself
        self._is_complete = False
        self._claims: dict[tuple[int, Domain], Claim] = {}  # that the column at a place is own in all rows

    def relation(self) -> Relation:
        """Return the select's columns."""
        self.is_used = True
        if not self.arms or self.arms[0].is_open:
            return OPEN
        return Relation(
            [
                Column(column.name, combined(self._arms_at(place)).traits, partial(self._content, place))
                for place, column in enumerate(self.arms[0].columns)
            ]
        )

    def _arms_at(self, place: int) -> list[Column]:
        """Return the column at a place in each arm."""
        return [arm.at(place) for arm in self.arms]

    def complete(self) -> None:
        """Note that all arms were read. Call this before any reason from outside the select can use its columns."""
        self._is_complete = True
        for place, domain in [*self._claims]:
            self._settle(place, domain)

    def _content(self, place: int, domain: Domain) -> Reason:
        """Return the premise under which the column at a place is own."""
        if (place, domain) not in self._claims:
            self._claims[place, domain] = Claim()
            if self._is_complete:
                self._settle(place, domain)
        return [self._claims[place, domain]]

    def _settle(self, place: int, domain: Domain) -> None:
        """Give a claim its reason: the premises of all arms, except those that hold if it does for the earlier rows."""
        claim = self._claims[place, domain]
        if (premises := all_own(self._arms_at(place), domain)) is not None:
            induced = Proofs(premises).follow([claim])
            claim.reasons.append([each for each in premises if each not in induced])
