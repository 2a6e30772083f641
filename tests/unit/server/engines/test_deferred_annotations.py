"""An annotation that isn't needed may use a name that only type checkers import."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, TypedDict  # noqa: TID251

import pytest

import aegis_replication as aegis
from aegis_replication._values.annotations import field_types
from aegis_replication.testing import check_machine
from tests.support.storage_engines import Add, Count, Tally

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_replication import ReplicaInfo


async def test_an_engine_and_its_factory_start():
    class Typed(Tally):
        def open(self, directory: Path) -> None:
            super().open(directory)

    def make(replica: ReplicaInfo) -> Typed:
        return Typed()

    async with aegis.open(state_machine=aegis.PerReplica(make)) as db:
        assert await db.query(Count()) == 0


def test_check_machine_calls_a_factory():
    def make(name: str | Path) -> Tally:
        raise LookupError("called")

    with pytest.raises(LookupError, match="called"):
        check_machine(make, [Add(), Add()], [Count()])


async def test_a_replicated_class_starts():
    class Till(aegis.StateMachine):
        total: int = 0

        def __init__(self, path: Path | None = None) -> None:
            super().__init__()

        @aegis.command
        def add(self) -> int:
            self.total += 1
            return self.total

    async with aegis.open(machines=[Till]) as db:
        assert await db.machine(Till).add() == 1


def test_the_fields_of_a_record_are_found():
    @dataclass
    class Named:
        name: str

    @dataclass
    class File(Named):
        path: Path

    class Row(TypedDict):
        name: str
        path: Path

    assert [*field_types(File)] == [*field_types(Row)] == ["name", "path"]
