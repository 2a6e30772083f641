"""Tests of how a coordinator adapts its next attempt to the votes."""

from aegis_replication._core.transactions.commands import Vote
from aegis_replication._core.transactions.coordinator import Coordinator, Part
from aegis_replication.state_machine.commands import Batch, Put


def test_abandoned_transaction_gets_twice_the_time_up_to_a_limit():
    coordinator = Coordinator({2: Part(Batch((Put(b"a", b""),)), [0]), 3: Part(Batch((Put(b"b", b""),)), [1])})
    allowed_ms = []

    for sequence in range(1, 7):
        coordinator.begin(b"s" * 16, sequence)
        allowed_ms.append(coordinator.next_round()[2].abort_after_ms)
        coordinator.on_vote(2, Vote("prepared"))
        coordinator.next_round()
        coordinator.on_vote(3, Vote("abandoned"))

    assert allowed_ms == [1_000, 2_000, 4_000, 8_000, 16_000, 16_000]
