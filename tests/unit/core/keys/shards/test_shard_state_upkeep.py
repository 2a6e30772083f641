"""Tests of how a shard's state is saved during a split, and freed when it is no longer needed."""

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding.shard_machine import SplitOff, free_rows
from aegis_replication.log import FORMAT_COORDINATION
from aegis_replication.state_machine.commands import Put
from tests.support.merged_shards import apply


def test_snapshot_in_an_early_entry_format_has_the_bare_boundary_that_old_nodes_read():
    _, *pieces = SplitOff(b"m", 2, (b"keys",), FORMAT_COORDINATION - 1).freeze()

    assert pieces == [b"m", b"keys"]


def test_freed_machine_holds_no_row():
    apply(machine := shard_machine(), Put(b"key", b"value"))

    list(free_rows(machine))

    assert machine.inner.store.get(b"key") is None
