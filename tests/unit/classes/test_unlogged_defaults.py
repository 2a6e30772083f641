"""The warning about default factories whose results the leader doesn't log."""

from uuid import UUID, uuid4

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, handles
from tests.support.sql_engines import SqlEngine


class Label(msgspec.Struct, frozen=True):
    id: UUID = msgspec.field(default_factory=uuid4)


@pytest.mark.parametrize(
    ("hint", "count"),
    [(set[Label], 1), (list[frozenset[tuple[Label]]], 1), (dict[Label, int], 1), (dict[frozenset[int], Label], 0)],
)
async def test_node_warns_only_of_a_factory_within_a_set_or_key(hint, count, tmp_path, caplog):
    class Attach(Command[None], frozen=True, tag=99):
        labels: hint

    class Labels(SqlEngine):
        @handles(Attach)
        def attach(self, command: Attach) -> None:
            pass

    async with aegis.open(tmp_path, state_machine=Labels):
        assert caplog.text.count("Attach has a default_factory within a set or a dict's key (id)") == count
