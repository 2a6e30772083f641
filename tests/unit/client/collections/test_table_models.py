"""Collections of SQLModel's models with `table=True`, which validate nothing by themselves."""

from datetime import datetime

import pytest
from sqlalchemy.orm import registry
from sqlmodel import Field, SQLModel

from aegis_replication import InvalidValue
from aegis_replication._client.collections.schema import Schema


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
