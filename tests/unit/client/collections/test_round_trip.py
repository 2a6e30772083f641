"""A dataclass is compared with its decoded copy by its fields, whatever `__eq__` it has."""

from dataclasses import dataclass

import pytest

from aegis_replication._values.round_trip import RoundTrip, ValueChanged


@dataclass
class Entity:
    id: int
    secret: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.id == other.id


@dataclass
class Holder:
    entities: list[Entity]


@pytest.mark.parametrize(
    ("kind", "wrap"),
    [(Entity, lambda each: each), (list[Entity], lambda each: [each]), (Holder, lambda each: Holder([each]))],
)
def test_field_that_the_equality_of_a_dataclass_ignores_must_be_preserved(kind, wrap):
    round_trip = RoundTrip(kind)

    round_trip.check(wrap(Entity(1, "a")), wrap(Entity(1, "a")))
    with pytest.raises(ValueChanged):
        round_trip.check(wrap(Entity(1, "a")), wrap(Entity(1, "")))
