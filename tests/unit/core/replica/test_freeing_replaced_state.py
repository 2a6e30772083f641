"""Tests of freeing the state that a leader's snapshot replaces."""

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.replica.machine_parts import MachineParts
from aegis_replication._core.replica.restoring import SnapshotLoad
from aegis_replication.log import SnapshotMeta
from aegis_replication.state_machine.commands import Put
from tests.support import variants

KEYS = 10_000


@variants.quick("False")
@pytest.mark.parametrize("has_open_snapshot", [False, True])
def test_replaced_keys_are_freed_incrementally_unless_snapshot_is_open(has_open_snapshot):
    leader, follower = shard_machine(), shard_machine()
    leader.inner.handlers[Put](Put(b"new", b""))
    store = follower.inner.store
    store.put_all((b"%d" % number, (b"", 1)) for number in range(KEYS))
    old_keys, snapshot = store._keys, store.snapshot(1000) if has_open_snapshot else ()
    restoring = SnapshotLoad(MachineParts.of(follower), leader.freeze(), SnapshotMeta(1, 1, 1, b"", 1), 0)

    assert restoring.advance(100)
    left = [len(old_keys) for _ in restoring.cleanup]

    assert list(store.keys()) == [b"new"]
    if has_open_snapshot:
        assert sum(map(len, snapshot)) == KEYS
    else:
        assert (left[0], left[-1]) == (KEYS, 0)
        assert len(set(left)) > 5
