"""The order of a set whose members have no order, and whose `repr` hides their fields."""

from dataclasses import dataclass, field
from string import ascii_lowercase

import pytest

from aegis_replication._classes.ordered_sets import OrderedFrozenSet, OrderedSet


@dataclass(frozen=True)
class Token:
    secret: str = field(repr=False)


@dataclass(frozen=True, repr=False)
class Code:
    secret: str


class Ranked(Token):
    def __lt__(self, other):
        return len(self.secret) < len(other.secret)


@pytest.mark.parametrize("kind", [OrderedSet, OrderedFrozenSet])
@pytest.mark.parametrize("make", [Token, Code, Ranked, lambda text: (1, Code(text))])
def test_members_with_equal_repr_are_ordered_by_their_bytes(kind, make):
    assert list(kind(map(make, reversed(ascii_lowercase)))) == list(map(make, ascii_lowercase))
