"""The bank of `aegis verify` names what no serial order explains."""

from aegis_replication._tools.verify.bank import Bank
from aegis_replication.state_machine.commands import KeyValue


def test_a_lost_update_and_a_stale_read_are_named() -> None:
    bank, old, new = Bank(2), KeyValue(b"a", b"1", 1), KeyValue(b"a", b"2", 2)
    bank.check_writes([old])
    bank.check_reads([new], bank.outdated)
    assert not bank.anomalies

    bank.check_writes([old])
    bank.check_reads([old], bank.outdated)

    assert [each.partition(":")[0] for each in bank.anomalies] == ["lost update", "stale read"]
