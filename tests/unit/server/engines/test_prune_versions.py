"""Replicas with different versions of `prune` end a split with the same data."""

from types import SimpleNamespace

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._core.engines.shards.machine import EndPruning, Prune
from aegis_replication._core.engines.shards.splitter import EngineSplitter
from aegis_replication._core.sharding.shard_machine import Release, Split
from aegis_replication._core.transactions.commands import Prepare
from aegis_replication._core.transactions.engine_steps import encode_for_log
from aegis_replication._server.engines.adapter import engine_machine
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.log import FORMAT_ENGINE_SPLITS, FORMAT_PRUNING_END, EntryId, Kind, make_entry
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.commands import NO_SESSION, Batch
from tests.support.engine_steps import decided_by
from tests.support.split_clusters import pruning
from tests.support.splitting import NAMES, DurableLedger, Fill, Summarize

KEPT = NAMES[:10]
BEGIN = Fill(NAMES), Split("range", NAMES[10].encode()), Release()
PASS = 4 * [Prune()]  # as many as a DurableLedger takes


class Slower(DurableLedger):
    accounts_per_prune = 1


class Faster(DurableLedger):
    accounts_per_prune = 20


class Backwards(DurableLedger):
    def prune(self, after):
        after = after[0] if isinstance(after, list) else None  # it starts over at another version's position
        name = max((each for each in self.balances if after is None or each < after), default=None)
        if name and not self.replica.owns(name):
            del self.balances[name]
        return name and [name]


class Counting(DurableLedger):
    def prune(self, after):
        self.version += 1
        return super().prune(after)


class Replica:
    """A replica's machine that applies entries of one format."""

    def __init__(self, directory, kind=DurableLedger, entry_format=FORMAT_PRUNING_END):
        directory.mkdir(exist_ok=True)
        self.engine, self.format = kind(), entry_format
        self.machine = engine_machine(self.engine, ReplicaInfo(directory, "n1", 2, strategy="range"), int)
        self.shard = self.machine.own
        self.shard.contain_failures()
        self.index = self.machine.open().index

    def apply(self, *commands):
        for command in commands:
            encode = msgspec.msgpack.encode if isinstance(command, Fill) else encode_for_log
            payload = self.machine.join([encode(SessionCommand(NO_SESSION, 0, 0, command))])
            self.index += 1
            self.machine.apply(make_entry(2, 1, self.index, Kind.COMMANDS, payload, count=1, format=self.format))
        return self

    def digest(self):
        return b"".join(self.shard.comparable_pieces())

    def assert_pruned(self):
        assert (sorted(self.engine.balances), self.shard.range.is_clean) == (KEPT, True)


def test_prune_with_more_calls_finishes_at_the_logged_end(tmp_path):
    Replica(tmp_path, Slower).apply(*BEGIN, *PASS, EndPruning()).assert_pruned()


def test_prune_with_fewer_calls_waits_for_the_logged_end(tmp_path):
    replica = Replica(tmp_path, Faster).apply(*BEGIN, *PASS)

    assert not replica.shard.range.is_clean
    replica.apply(EndPruning()).assert_pruned()


@pytest.mark.parametrize("calls", range(len(PASS) + 1))
def test_restart_adds_no_call_of_prune(tmp_path, calls):
    Replica(tmp_path, Counting).apply(*BEGIN, *PASS[:calls])

    restarted = Replica(tmp_path, Counting).apply(*PASS[calls:], EndPruning())

    assert restarted.engine.version == len(PASS)


def test_another_order_after_a_restart_leaves_no_foreign_key(tmp_path):
    Replica(tmp_path).apply(*BEGIN, Prune())

    Replica(tmp_path, Backwards).apply(EndPruning()).assert_pruned()


def test_another_order_after_a_snapshot_leaves_no_foreign_key(tmp_path):
    old, new = Replica(tmp_path / "old").apply(*BEGIN, Prune()), Replica(tmp_path / "new", Backwards)
    pieces, new.index = old.machine.freeze(), old.index
    old.machine.finish_copies()

    new.machine.restore_at(pieces, EntryId(1, old.index))

    new.apply(EndPruning()).assert_pruned()


def test_slower_prune_replays_the_next_split_of_format_13(tmp_path):
    replica = Replica(tmp_path, Slower, FORMAT_ENGINE_SPLITS).apply(*BEGIN, *PASS, Split("range", NAMES[5].encode()))

    assert (sorted(replica.engine.balances), replica.shard.range.generation) == (KEPT, 3)


def test_slower_prune_catches_up_before_a_vote_of_format_13(tmp_path):
    prepare = Prepare(decided_by(2), Batch(()), True, 300)

    Replica(tmp_path, Slower, FORMAT_ENGINE_SPLITS).apply(*BEGIN, *PASS, prepare).assert_pruned()


def test_all_versions_have_equal_digests_at_each_entry(tmp_path):
    replicas = [Replica(tmp_path / kind.__name__, kind) for kind in (Slower, Faster, Backwards)]

    for step in (*BEGIN, *PASS, EndPruning()):
        assert len({each.apply(step).digest() for each in replicas}) == 1, step


def test_digest_covers_the_engine_again_after_the_pruning(tmp_path):
    replica = Replica(tmp_path).apply(*BEGIN, EndPruning())
    before = replica.digest()

    assert replica.apply(Fill(KEPT)).digest() != before


@pytest.mark.parametrize(
    ("calls_ms", "counts"),
    [(6 * [0], [1, 2, 4, 8, 16, 16]), (5 * [20], [1, 2, 4, 5, 5]), ([1, 1, 500, 500], [1, 2, 4, 1])],
    ids=["fast", "moderate", "slowing"],
)
def test_steps_in_an_entry_follow_the_duration_of_prune(calls_ms, counts):
    splitter = SimpleNamespace(_shard=SimpleNamespace(pruning_ms=0.0), _prunes=0, _pruning_ms=0.0)

    for call_ms, count in zip(calls_ms, counts, strict=True):
        assert EngineSplitter._count_prunes(splitter) == count
        splitter._shard.pruning_ms += count * call_ms


async def test_timeout_of_a_call_to_all_shards_names_the_pruning(monkeypatch):
    async with pruning(monkeypatch) as db:
        with pytest.raises(aegis.Unavailable, match="until it has pruned the other half"):
            await db.query_all(Summarize(), timeout=0.3)
