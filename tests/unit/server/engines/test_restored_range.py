"""An engine that restores the snapshot of a split shard stores the shard's range with it."""

import pytest

from aegis_replication._core.engines.shards.machine import Inheritance, Range
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._core.transactions.engine_steps import encode_for_log
from aegis_replication._server.engines.adapter import engine_machine
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.log import EntryId, Kind, make_entry
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.commands import NO_SESSION
from aegis_replication.state_machine.own import MachineFailed
from tests.support.splitting import DurableLedger, FixedDurableLedger


def opened(directory, kind=DurableLedger):
    directory.mkdir(exist_ok=True)
    machine = engine_machine(kind(), ReplicaInfo(directory, "n1", 2, strategy="range"), int)
    machine.own.contain_failures()
    machine.open()
    return machine


@pytest.fixture
def restored(tmp_path):
    """The directory of a follower that has restored its leader's snapshot after a split."""
    leader = opened(tmp_path / "leader")
    split = encode_for_log(SessionCommand(NO_SESSION, 0, 0, Split("range", b"m")))
    leader.apply(make_entry(2, 1, 1, Kind.COMMANDS, leader.join([split]), count=1))
    pieces = leader.freeze()
    leader.finish_copies()
    opened(tmp_path / "follower").restore_at(pieces, EntryId(1, 1))
    return tmp_path / "follower"


def test_restored_range_survives_a_restart(restored):
    assert opened(restored).own.range.split_at == b"m"


def test_engine_that_cannot_split_refuses_a_restored_range(restored):
    with pytest.raises(MachineFailed, match="must derive from Splittable"):
        opened(restored, FixedDurableLedger)


def test_copy_that_is_gone_leaves_the_range_unchanged(tmp_path, monkeypatch):
    shard = opened(tmp_path).own
    monkeypatch.setattr(type(shard._splittable), "adopt", lambda *_: False)

    assert not shard.adopt(Inheritance(None, Range(b"m", None, 2)))
    assert shard.range == Range(b"", None)
