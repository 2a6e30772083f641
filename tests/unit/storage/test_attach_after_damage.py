"""A disk store takes no rows from a damaged engine, whose replacement would erase them unnoticed."""

from random import Random

import pytest

from aegis_replication.errors import CorruptRecord
from aegis_replication.simulation.store_engine import SimulatedEngine
from aegis_replication.state_machine.base import finish
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.table_space import TableSpace


def test_new_shard_refuses_the_rows_of_a_split_after_the_engine_is_damaged():
    engine = SimulatedEngine()
    space = TableSpace(engine, Random(0))
    parent, heir = DiskStore(space, 2), DiskStore(space, 3)
    parent.put(b"z", (b"value", 1))
    moved = finish(parent.detach(b"m", 1024, is_hashed=False))
    engine.damage = CorruptRecord(engine.path, 0, "a right checksum", "a wrong one")
    heir.discard()

    with pytest.raises(CorruptRecord):
        finish(heir.attach(moved))

    assert len(heir) == 0
