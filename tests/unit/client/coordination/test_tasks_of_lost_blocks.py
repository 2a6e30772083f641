"""The warning about a task that is cancelled with the block that has started it."""

import asyncio
from contextlib import suppress

from aegis_replication import LeaseLost, LocalCluster
from tests.support.queue_stories import _nodes_in_virtual_time, _virtual_wall_clock  # noqa: F401
from tests.support.virtual_time import run


async def lose_a_block():
    async def upload():
        for _ in range(3):
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    with suppress(LeaseLost):
        async with LocalCluster(1) as cluster, cluster.client().lease() as lease, asyncio.TaskGroup() as group:
            group.create_task(upload(), name="upload")
            asyncio.get_running_loop().call_later(1, lease._lose, "test")


def test_task_that_is_cancelled_with_its_block_is_named_once(caplog):
    run(lose_a_block())

    assert caplog.text.count("task 'upload' is cancelled too") == 1
