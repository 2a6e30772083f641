"""`sys.exit()` in the job of an async worker."""

import sys

import pytest

from tests.support.queue_stories import _nodes_in_virtual_time, _virtual_wall_clock, story  # noqa: F401


@story()
async def test_exit_fails_the_job_only_with_catch_exit(cluster, db):
    await (queue := db.queue("q", int, attempts=1)).put(1)

    with pytest.raises(SystemExit):
        async with await queue.get():
            sys.exit(1)
    async with await db.queue("q", int, attempts=1, catch_exit=True).get():
        sys.exit(2)

    assert (await queue.stats()).dead == 1
