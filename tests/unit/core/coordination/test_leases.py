"""Tests of a client's lease validity and of the steps that acquire a lock."""

import pytest

from aegis_replication._core.consensus.leader_lease import SAFE_LEASE_FRACTION
from aegis_replication._core.coordination.recipes import Read, Recipe, Wait
from aegis_replication._core.coordination.validity import Validity
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.commands import Batch, BatchResult, Condition, Delete, Store
from aegis_replication.state_machine.coordination import Header, Selection, WholeItem

SHARD = Shard(1)
HOLDER = b"locks/{a}/holder/0"


def waiter(lease, version, value=b"+"):
    return b"locks/{a}/waiting/%016x" % lease, WholeItem(value, version, lease=lease)


def page(*items):
    return Selection(Header(1, 9, 0, 1, 0, 0), [*items], None)


def handoff_after(*pages):
    steps = Recipe(b"locks", b"a").acquire(7, b"", waits=True)
    next(steps)
    with pytest.raises(StopIteration) as end:
        steps.send(pages)
    return end.value.value.handoff


def test_lease_validity_starts_at_request_and_late_reply_cannot_revive_it():
    validity = Validity(1000)

    validity.on_acknowledged(SHARD, 100, 600)
    assert validity.until_ms == 100 + 1000 * SAFE_LEASE_FRACTION
    validity.on_acknowledged(SHARD, 700, 1100)

    assert not validity.is_valid(1100)


def test_first_lock_waiter_tries_to_acquire_before_reading_again():
    steps = Recipe(b"locks", b"a").acquire(7, b"", waits=True)
    items = [page((HOLDER, WholeItem(b"", 1)), waiter(7, 2))]

    taken = [steps.send(result) for result in (None, items, None, BatchResult(False, (), 0))]

    assert [*map(type, taken)] == [Read, Wait, Batch, Read]


def test_blocking_acquire_of_contended_lock_enqueues_before_reading():
    recipe = Recipe(b"locks", b"a")

    first, trying = (next(recipe.acquire(7, b"", waits=waits, is_contended=True)) for waits in (True, False))

    assert first.operations == (Store(waiter(7, 1)[0], b"+", 7),)
    assert trying.start == recipe.prefix


def test_lock_handoff_is_conditional_on_holder_and_first_waiter_versions():
    first = waiter(9, 3, b"+name")

    handoff = handoff_after(page((HOLDER, WholeItem(b"", 5, lease=7)), waiter(8, 4), first))

    assert handoff.operations == (Store(HOLDER, b"name", 9), Delete(first[0]))
    assert handoff.conditions == (Condition(HOLDER, expect_version=5), Condition(first[0], expect_version=3))


def test_lock_handoff_is_skipped_if_waiter_declines_or_may_not_be_first():
    held = HOLDER, WholeItem(b"", 5, lease=7)

    assert handoff_after(page(held, waiter(8, 3, b""), waiter(9, 4))) is None
    assert handoff_after(page(held, waiter(8, 4)), page(waiter(9, 3))) is None


@pytest.mark.parametrize(("slots", "races"), [(1, 1), (50, 3)])
def test_contender_queues_after_losing_a_few_races(slots, races):
    steps = Recipe(b"locks", b"a", slots).acquire(7, b"", waits=True)

    *_, last = map(steps.send, [None, *[[page()], BatchResult(False, (), 0)] * races])

    assert [operation.key for operation in last.operations] == [waiter(7, 1)[0]]
