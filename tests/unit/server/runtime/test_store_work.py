"""The maintenance of a disk store: unread exports expire, and a damaged engine is replaced."""

import asyncio
from unittest.mock import Mock

from aegis_replication._server.runtime.store_work import StoreDelays, StoreWork
from tests.support.virtual_time import run


def started_work(damage=None):
    """Return the running work on a fake store, its task, and a mock of the call that wakes the replicas."""

    async def in_thread(call, *arguments):
        return call(*arguments)

    engine = Mock(damage=damage, path="state", is_crowded=False)
    state, wake = Mock(needs_attention=False, has_layers=False, rocks=engine), Mock()
    work = StoreWork("n1", state, in_thread, wake, StoreDelays(), asyncio.get_running_loop().time)
    return work, asyncio.create_task(work.run(print)), wake


def test_checkpoint_waits_for_the_flush_delay_unless_it_is_urgent():
    async def main():
        work, _, _ = started_work()
        now, seen = asyncio.get_running_loop().time, []

        for is_urgent in (True, True, False):
            start = now()
            await work.create(Mock(kind="checkpoint", is_urgent=is_urgent))
            seen.append((round(now() - start, 1), work.state.flush.call_count))

        assert seen == [(0, 1), (0, 2), (StoreDelays().flush, 3)]

    run(main())


def test_only_urgent_checkpoints_are_flushed_promptly_while_compactions_lag():
    async def main():
        work, _, _ = started_work()
        work.state.rocks.is_crowded, now = True, asyncio.get_running_loop().time
        start, times = now(), []

        for is_urgent in (True, True, False):
            await work.create(Mock(kind="checkpoint", is_urgent=is_urgent))
            times.append(round(now() - start, 1))

        assert times == [0, 0, 5 * StoreDelays().flush]

    run(main())


def test_store_that_needs_attention_wakes_the_replicas():
    async def main():
        work, _, wake = started_work()
        await asyncio.sleep(0.2)
        wake.assert_not_called()

        work.state.needs_attention = True
        await asyncio.sleep(0.2)

        wake.assert_called()

    run(main())


def test_rows_of_a_split_are_copied_only_after_a_delay():
    async def main():
        work, _, _ = started_work()
        await asyncio.sleep(1.0)
        work.state.has_layers, work.state.stores = True, {}

        for may_absorb in (False, True):
            await asyncio.sleep(0.6 * StoreDelays().absorb)
            work.state.maintain.assert_called_with(may_absorb=may_absorb)

    run(main())


def test_replacement_of_a_damaged_engine_is_logged_and_wakes_the_replicas(caplog):
    async def main():
        work, running, wake = started_work(Mock(what="a bad block"))
        await asyncio.sleep(0.2)
        wake.assert_not_called()

        work.state.maintain = lambda **_: setattr(work.state.rocks, "damage", None)
        await asyncio.sleep(0.2)

        wake.assert_called_once()
        assert not running.done()

    run(main())
    assert caplog.messages == ["node=n1: a bad block. Moved it to state.damaged; fetching the state from peers"]
