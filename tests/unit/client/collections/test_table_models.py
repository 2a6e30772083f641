"""Collections of SQLModel's models with `table=True`, which validate nothing by themselves."""

from datetime import datetime
from uuid import UUID, uuid4

import pytest
from pydantic import field_serializer, field_validator
from sqlalchemy.orm import registry
from sqlmodel import Field, SQLModel

from aegis_replication import InvalidValue
from aegis_replication._client.collections.schema import Schema
from tests.support.served_group_lab import story


class Base(SQLModel, registry=registry()):
    pass


class Hero(Base, table=True):
    id: int | None = Field(default=None, primary_key=True)
    age: int = Field(gt=0)
    seen: datetime | None = None


HEROES = Schema("heroes/", Hero, None)


@pytest.mark.parametrize("fields", [{"age": "old"}, {"age": -1}, {}])
def test_invalid_row_is_refused(fields) -> None:
    with pytest.raises(InvalidValue, match="field 'age'"):
        HEROES.encode(b"heroes/1", Hero(**fields))


def test_row_comes_back_with_its_declared_types() -> None:
    data = HEROES.encode(b"heroes/1", Hero(age=30, seen=(seen := datetime(2027, 1, 1))))

    assert HEROES.decode(b"heroes/1", data).seen == seen


def test_invalid_row_of_an_earlier_release_is_read_as_it_was_stored() -> None:
    assert HEROES.decode(b"heroes/1", b'{"id": 1, "age": -1}').age == -1


class Visit(Base, table=True):
    id: UUID = Field(default_factory=uuid4, primary_key=True)
    at: datetime
    name: str = ""

    @field_serializer("at")
    def as_text(self, at):
        return at.isoformat()

    @field_validator("name")
    @classmethod
    def stripped(cls, name):
        return name.strip()


def test_row_keeps_its_declared_types_after_its_class_has_gained_and_lost_fields() -> None:
    stored = b'[{"at": "2027-01-01T00:00:00", "removed": 1}]'

    [visit] = Schema("visits/", list[Visit], None).decode(b"visits/1", stored)

    assert visit.at == datetime(2027, 1, 1)


def test_row_that_a_validator_would_change_is_read_as_it_was_stored() -> None:
    stored = b'{"at": "2027-01-01T00:00:00", "name": " Ada"}'

    assert Schema("visits/", Visit, None).decode(b"visits/1", stored).name == " Ada"


@story
async def test_update_corrects_an_invalid_row_of_an_earlier_release(cluster, db) -> None:
    heroes = db.collection("heroes/", Hero)
    await db.put("heroes/1", '{"id": 1, "age": -1}')

    await heroes.update("1", set={"age": 30})

    assert (await heroes.get("1")).age == 30


def test_integer_key_may_keep_its_default_none() -> None:
    class Team(Base, table=True):
        id: int = Field(default=None, primary_key=True)

    teams = Schema("teams/", Team, None)

    assert teams.decode(b"teams/1", teams.encode(b"teams/1", Team())).id is None


def test_frozen_field_is_validated_like_another() -> None:
    class Badge(Base, table=True):
        id: int = Field(primary_key=True, gt=0, frozen=True)

    badges = Schema("badges/", Badge, None)

    assert badges.decode(b"badges/1", badges.encode(b"badges/1", Badge(id=1))).id == 1
    with pytest.raises(InvalidValue, match="field 'id'"):
        badges.encode(b"badges/1", Badge(id=-1))
