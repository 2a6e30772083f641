"""How long a client trusts a lease, and the steps by which it acquires a lock."""

from aegis_replication._core.consensus.leader_lease import SAFE_PART
from aegis_replication._core.leases.recipes import Read, Recipe, Wait
from aegis_replication._core.leases.validity import Validity
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.commands import Batch, BatchResult
from aegis_replication.state_machine.coordination import WholeItem

SHARD = Shard(1)


def test_trust_counts_from_the_request_and_a_late_reply_revives_nothing():
    validity = Validity(1000)

    validity.on_acknowledged(SHARD, 100, 600)
    assert validity.until_ms == 100 + 1000 * SAFE_PART
    validity.on_acknowledged(SHARD, 700, 1100)

    assert not validity.is_valid(1100)


def test_the_first_waiter_of_a_lock_tries_without_another_read_and_reads_if_that_fails():
    steps = Recipe(b"locks", b"a").acquire(7, b"", waits=True)
    items = {b"locks/{a}/holder/0": WholeItem(b"", 1), b"locks/{a}/waiting/%016x" % 7: WholeItem(b"", 2)}

    taken = [steps.send(result) for result in (None, items, None, BatchResult(False, (), 0))]

    assert [*map(type, taken)] == [Read, Wait, Batch, Read]
