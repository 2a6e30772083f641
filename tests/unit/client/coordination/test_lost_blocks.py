"""A block whose lease is lost ends with LeaseLost, and the cancellations of others still propagate."""

import asyncio
from contextlib import suppress

import pytest

from aegis_replication import LeaseLost
from aegis_replication._client.coordination.cancellation import REPEAT_SECONDS
from tests.support.queue_stories import _nodes_in_virtual_time, _virtual_wall_clock, story  # noqa: F401


def lose_soon(*leases):
    for lease in leases:
        asyncio.get_running_loop().call_later(1, lease._lose, "test")


async def fail_in_a_task_group():
    async def fail():
        raise ValueError

    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())


async def outcome(task):
    await asyncio.wait([task])
    return "cancelled" if task.cancelled() else type(task.exception())


@pytest.mark.long
@story()
async def test_block_is_cancelled_until_it_ends_and_no_longer(cluster, db):
    with pytest.raises(LeaseLost):  # noqa: PT012
        async with db.lock("job") as held:
            lose_soon(held.lease)
            for _ in range(3):
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
            await asyncio.Event().wait()

    await asyncio.sleep(3 * REPEAT_SECONDS)
    assert asyncio.current_task().cancelling() == 0


@story()
async def test_finally_clause_has_time_before_the_next_cancellation(cluster, db):
    steps = []
    with pytest.raises(LeaseLost):  # noqa: PT012
        async with db.lease() as lease:
            lose_soon(lease)
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.9 * REPEAT_SECONDS)
                steps.append("cleaned up")
                await asyncio.Event().wait()

    assert steps == ["cleaned up"]


@story()
async def test_failed_task_group_does_not_turn_a_loss_into_a_cancellation(cluster, db):
    async def lead(is_nested):
        async with db.lease() as outer:
            await fail_in_a_task_group()
            async with db.lease() as inner:
                lose_soon(*([inner, outer] if is_nested else [outer]))
                await asyncio.Event().wait()

    assert [await outcome(asyncio.create_task(lead(each))) for each in (False, True)] == [LeaseLost] * 2


@story()
async def test_block_that_raises_a_new_cancelled_error_ends_with_lease_lost(cluster, db):
    with pytest.raises(LeaseLost):  # noqa: PT012
        async with db.lease() as lease:
            lose_soon(lease)
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            raise asyncio.CancelledError


@story()
async def test_inner_block_does_not_swallow_the_loss_of_an_outer_one(cluster, db):
    with pytest.raises(LeaseLost):  # noqa: PT012
        async with db.lease() as outer:
            with suppress(LeaseLost):
                async with db.lease() as inner:
                    lose_soon(outer, inner)
                    await asyncio.Event().wait()
            pytest.fail("the outer block has gone on")


@pytest.mark.long
@story()
async def test_cancellation_propagates_whenever_it_meets_a_loss(cluster, db):
    async def lead(leases, ready, has_failed_group):
        async with db.lease() as lease:
            if has_failed_group:
                await fail_in_a_task_group()
            leases.set_result(lease)
            try:
                await ready
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(1)

    steps = {
        "wake": lambda: ready.set_result(None),
        "cancel": lambda: task.cancel(),  # `task` changes
        "lose": lambda: lease._lose("test"),
    }
    orders = "cancel lose", "lose cancel", "wake cancel lose", "wake lose cancel", "cancel - lose", "lose - cancel"
    for has_failed_group in False, True:
        for order in orders:
            leases, ready = asyncio.Future(), asyncio.Future()
            task = asyncio.create_task(lead(leases, ready, has_failed_group))
            lease = await leases
            for step in order.split():
                await asyncio.sleep(0.5) if step == "-" else steps[step]()

            assert await outcome(task) == "cancelled", (order, has_failed_group)


@story()
async def test_child_of_a_task_group_is_cancelled_until_it_ends_and_other_tasks_are_not(cluster, db):
    async def ignore_one_cancellation():
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    outside = asyncio.create_task(ignore_one_cancellation())
    with pytest.raises(LeaseLost):  # noqa: PT012
        async with db.lease() as lease, asyncio.TaskGroup() as group:
            background = asyncio.create_task(asyncio.Event().wait())
            group.create_task(ignore_one_cancellation())
            outside.cancel()
            lose_soon(lease)

    assert [each.cancel() for each in (outside, background)] == [True, True]  # they still run


@story()
async def test_block_that_awaits_a_slow_child_after_a_failed_task_group_ends_with_lease_lost(cluster, db):
    async def child():
        asyncio.get_running_loop().call_later(1, lease._lose, "test")
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    with pytest.raises(LeaseLost):  # noqa: PT012
        async with db.lease() as lease:
            await fail_in_a_task_group()
            await asyncio.create_task(child())


@pytest.mark.long
@story()
async def test_cancellation_between_two_repetitions_propagates(cluster, db):
    async def lead():
        async with db.lease() as lease:
            lose_soon(lease)
            for _ in range(2):  # a TaskGroup likewise raises only one of its cancellations
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
            await asyncio.Event().wait()

    task = asyncio.create_task(lead())
    await asyncio.sleep(1 + REPEAT_SECONDS / 2)
    task.cancel()

    assert await outcome(task) == "cancelled"
