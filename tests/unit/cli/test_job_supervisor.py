"""When `aegis lock` renews its lock, and when it stops its command in an outage."""

import asyncio
from unittest.mock import Mock

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.cluster_settings import SAFE_LEASE_FRACTION
from aegis_replication.cli import locks
from aegis_replication.cli.job_supervisor import Supervisor, seconds_to_stop
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.parametrize(("since_renewal", "expected"), [(0, None), (41.9, None), (42.1, 5.9), (47, 1), (48.5, 0)])
def test_command_gets_sigterm_with_30_percent_of_the_ttl_left_and_sigkill_with_20(since_renewal, expected):
    assert seconds_to_stop(60, 60 * SAFE_LEASE_FRACTION - since_renewal) == pytest.approx(expected)


def test_command_gets_a_fifth_of_the_ttl_to_end_after_a_sudden_loss():
    assert seconds_to_stop(60, 0) == 12


def test_holder_renews_its_lock_every_second():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            db, finished, left = cluster.client(), asyncio.Event(), []
            await db.count()
            supervisor = Supervisor(Mock(), ignore_daemons=False)
            supervisor._reap = Mock()  # it would collect the children of the test's process
            holding = asyncio.create_task(supervisor._hold_lock(lambda: db.lock("job", ttl=60), finished))

            for _ in range(10):
                await asyncio.sleep(0.7)
                left.append(await db.ttl("locks/{job}/holder/0"))
            finished.set()
            await holding

            assert min(left) > 58.8

    run(main())


@pytest.mark.parametrize("code", [-1, 256])
def test_conflict_exit_code_must_be_an_exit_code(code):
    with pytest.raises(aegis.InvalidArgument, match="from 0 to 255"):
        locks.lock("job", "true", conflict_exit_code=code)
