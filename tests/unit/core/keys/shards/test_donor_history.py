"""Tests of how much of its history a donor passes on in a merge."""

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.keys.shards.merge_machine import Freeze
from aegis_replication._keys.coordination import merging
from aegis_replication.state_machine.commands import Put
from aegis_replication.state_machine.coordination import Track
from tests.support.merged_shards import apply


def test_frozen_donor_keeps_only_the_history_that_may_be_copied(monkeypatch):
    apply(donor := shard_machine(), Track(2**62, 100), *8 * [Put(b"key", b"value")])
    history = donor.inner.tracked.history
    monkeypatch.setattr(merging, "COPIED_BYTES_MAX", limit := history.size_bytes // 2)

    apply(donor, Freeze())

    assert 0 < history.size_bytes <= limit
