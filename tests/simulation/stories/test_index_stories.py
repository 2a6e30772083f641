"""Scripted races of an index's marks and seals. After each entry, no lookup may be able to miss a record."""

from collections.abc import Callable

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.management import MergeShard, SplitShard
from aegis_replication._core.transactions.commands import Commit
from aegis_replication._keys.indexes.marks import UNSEALED_MS
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation import run
from aegis_replication.simulation.checkers.indexes import INDEX, STATUS_KEYS, IndexModel, serial_items
from aegis_replication.simulation.checkers.transactions import TransactionLedger
from aegis_replication.simulation.shards.cluster import ShardedCluster, ShardSubject, order
from aegis_replication.simulation.shards.index_clients import RECORD_KEYS, IndexClient
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.state_machine.commands import Batch
from aegis_replication.state_machine.index_commands import (
    MARKED,
    SEALED,
    ClearMarks,
    SealIndex,
    UnsealIndex,
    has_seal,
    state_of,
)
from tests.support import variants

CONFIG = RaftConfig(election_timeout=(150, 200), heartbeat_interval=50, snapshot_threshold=4)
LOW, HIGH = 2, 3  # the first shard has the status keys and the lower records
LOW_KEY, HIGH_KEY = RECORD_KEYS[0], RECORD_KEYS[-1]


class Story:
    """Two shards on one node, with a registered index and two clients."""

    def __init__(self) -> None:
        self.ledger = TransactionLedger(IndexModel)
        sharding = Sharding("range", replication_factor=1, auto_rebalance=False, adaptive=False)
        self.cluster = ShardedCluster(1, sharding, config=CONFIG, machine=ShardSubject(self.ledger))
        self.builder, self.writer = (IndexClient(index, self.cluster, self.ledger, 200.0) for index in (1, 2))
        for client in (self.builder, self.writer):
            self.cluster.clients[client.index], client.stopped = client, True
        self.cluster.recover()
        self.change(SplitShard(LOW, 1, RECORD_KEYS[3]))
        self.do(self.builder, self.builder.build())

    def change(self, request: SplitShard | MergeShard) -> None:
        assert self.cluster.administer(order(request))
        self.cluster.recover()

    def begin(self, client: IndexClient, script: Script) -> None:
        client.map = self.cluster.shards
        client.run_without_faults(script)

    def do(self, client: IndexClient, script: Script) -> None:
        self.begin(client, script)
        self.cluster.wait_until(lambda: client.script is None, "end of the script")
        self.cluster.run(50)

    def seal(self) -> None:
        self.do(self.builder, self.builder.build())
        assert self.states == {SEALED}

    def seal_with_marks(self) -> None:
        self.do(self.writer, self.writer.bypass(HIGH_KEY, is_undecodable=True))
        for _ in range(2):  # the first repair replaces the marked range by a new mark
            self.do(self.builder, self.builder.build())
        assert (self.states, self.has_seal) == ({MARKED}, True)

    def bypass(self, *keys: bytes) -> None:
        """Write records without their entries. The attempts of a batch can end before the shards are unsealed."""
        before = self.cluster.faults["index_bypassed"]
        for _ in range(5):
            self.do(self.writer, self.writer.bypass(*keys))
            if self.cluster.faults["index_bypassed"] > before:
                return
        pytest.fail("the write is refused")

    def build_and_write_before(self, is_step: Callable[[object], bool], key: bytes) -> None:
        """Let the builder pause before a request, while the writer bypasses the index."""

        def paused(script: Script) -> Script:
            wanted = next(script)
            while True:
                if isinstance(wanted, dict) and any(map(is_step, wanted.values())):
                    self.begin(self.writer, self.writer.bypass(key))
                    yield 50.0
                try:
                    wanted = script.send((yield wanted))
                except StopIteration:
                    return

        self.do(self.builder, paused(self.builder.build()))
        self.cluster.recover()

    @property
    def has_seal(self) -> bool:
        return any(has_seal(serial_items(self.ledger)[key][0]) for key in STATUS_KEYS)

    @property
    def states(self) -> set[bytes]:
        return {state_of(serial_items(self.ledger)[key][0]) for key in STATUS_KEYS}


def send_to_high(batch: Batch) -> Script:
    yield {HIGH: batch}


def restart(story: Story) -> None:
    for _ in range(3 * CONFIG.snapshot_threshold):  # so that a snapshot replaces the log
        story.do(story.writer, send_to_high(Batch(())))
    story.cluster.stop(story.cluster.nodes[0])
    story.cluster.recover()


CHANGES = {
    "split": lambda story: story.change(SplitShard(HIGH, story.cluster.shards[HIGH].generation, HIGH_KEY)),
    "merge": lambda story: story.change(MergeShard(HIGH)),
    "restart": restart,
}


@pytest.mark.long
@pytest.mark.parametrize("change", CHANGES)
def test_marks_outlast_a_change(change: str) -> None:
    story = Story()
    story.seal()
    story.bypass(HIGH_KEY)

    CHANGES[change](story)

    story.bypass(RECORD_KEYS[3])
    story.cluster.run(UNSEALED_MS)
    story.seal()


@variants.quick("merge")
@pytest.mark.parametrize("change", CHANGES)
def test_seal_outlasts_a_change(change: str) -> None:
    story = Story()
    story.seal()

    CHANGES[change](story)

    story.bypass(HIGH_KEY)
    assert story.states == {MARKED}


@pytest.mark.long
@pytest.mark.parametrize("change", CHANGES)
def test_seal_with_marks_lasts_until_a_write_bypasses_it(change: str) -> None:
    story = Story()
    story.seal_with_marks()
    CHANGES[change](story)
    assert story.has_seal

    story.bypass(HIGH_KEY)

    assert not story.has_seal
    story.cluster.run(UNSEALED_MS)
    story.seal()


@pytest.mark.long
def test_prepared_write_has_the_status_flagged() -> None:
    story = Story()
    story.seal()

    story.bypass(LOW_KEY, b"z")  # the primary shard writes no record

    assert story.states == {MARKED}


@pytest.mark.long
def test_write_during_a_repair_stays_marked() -> None:
    story = Story()
    story.bypass(HIGH_KEY)

    story.build_and_write_before(lambda body: ClearMarks in map(type, getattr(body, "operations", ())), HIGH_KEY)

    assert story.states == {MARKED}


@pytest.mark.long
def test_write_waits_for_a_prepared_seal() -> None:
    story = Story()

    story.build_and_write_before(
        lambda body: isinstance(body, Commit) and SealIndex in map(type, body.part.operations), LOW_KEY
    )

    assert story.cluster.faults["index_bypassed"] == 1
    assert story.states == {MARKED}


@pytest.mark.long
def test_late_announcement_leaves_a_newer_seal() -> None:
    story = Story()
    story.seal()
    story.begin(story.writer, story.writer.bypass(HIGH_KEY))
    marks = story.cluster.hosts[story.cluster.nodes[0]].replica(HIGH).state.marks
    story.cluster.wait_until(lambda: bool(marks.unsealing), "request to unseal")
    late = UnsealIndex(HIGH, 0, *INDEX, marks.unsealing[INDEX].unsealing)
    story.cluster.run(UNSEALED_MS + 200)
    story.seal()

    story.do(story.writer, send_to_high(Batch((late,))))

    story.bypass(HIGH_KEY)
    assert story.states == {MARKED}


@pytest.mark.long
def test_a_run_with_an_index_violates_no_invariant() -> None:
    report = run(3, scenario="indexes")

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.faults["index_sealed"]
