"""Tests that the bank workload of `aegis verify` reports serializability anomalies."""

from aegis_replication._tools.verify.bank import Bank
from aegis_replication.state_machine.commands import KeyValue


def test_lost_update_and_stale_read_are_reported() -> None:
    bank, old, new = Bank(2), KeyValue(b"a", b"1", 1), KeyValue(b"a", b"2", 2)
    bank.check_writes([old])
    bank.check_reads([new], bank.newest_overwritten)
    assert not bank.anomalies

    bank.check_writes([old])
    bank.check_reads([old], bank.newest_overwritten)

    assert [each.partition(":")[0] for each in bank.anomalies] == ["lost update", "stale read"]
