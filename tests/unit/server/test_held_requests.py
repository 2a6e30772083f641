"""Tests of the requests that wait in a leader while the access rules change or the node is down."""

import asyncio

import pytest

from aegis_replication import LocalCluster, PermissionDenied, Unauthenticated
from tests.support import variants
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

PREFIX = "queues/{mail}/"


@variants.quick("remove-shards", "rotate-one group")
@pytest.mark.parametrize("shards", [{}, {"shards": 2}], ids=["one group", "shards"])
@pytest.mark.parametrize("change", ["remove", "revoke", "rotate", "enable", "unrelated"])
def test_a_waiting_claim_must_pass_new_access_rules(change, shards):
    async def main():
        async with LocalCluster(1, seed=1, **shards) as cluster:
            admin = cluster.client()
            worker = cluster.client(token="x" * 32)  # any token is accepted while there are no users
            if change != "enable":
                admin = cluster.client(token=await admin.add_user("root", "admin"))
                worker = cluster.client(token=await admin.add_user("mailer", "write", prefix=PREFIX))
            waiting = asyncio.create_task(worker.queue("mail", str).get(timeout=4))
            await asyncio.sleep(1)
            if change == "remove":
                await admin.remove_user("mailer")
            elif change == "revoke":
                await admin.revoke_role("mailer", "write", prefix=PREFIX)
            elif change == "rotate":
                [old] = next(user.token_ids for user in await admin.users() if user.name == "mailer")
                await admin.add_token("mailer")
                await admin.revoke_token("mailer", old)
            elif change == "enable":
                admin = cluster.client(token=await cluster.client().add_user("root", "admin"))
            else:
                await admin.add_user("other", "read")

            await admin.queue("mail", str).put("secret")

            if change != "unrelated":
                with pytest.raises(PermissionDenied if change == "revoke" else Unauthenticated):
                    await waiting
                waiting = admin.queue("mail", str).get(timeout=0)
            job = await waiting
            assert (job.value, job.attempt) == ("secret", 1)

    run(main())


@pytest.mark.long
def test_a_job_that_runs_through_a_restart_is_not_taken_over():
    async def main():
        async with LocalCluster(1, seed=1) as cluster:
            queue = cluster.client().queue("payouts", str, visibility=1, attempts=1)
            await queue.put("ada")
            async with await queue.get():
                rival = asyncio.create_task(cluster.client().queue("payouts", str, visibility=1).get(timeout=6))
                await asyncio.sleep(0.1)
                await cluster.kill("n1")
                await asyncio.sleep(2)
                await cluster.start("n1")
                await asyncio.sleep(3)

            assert await rival is None

    run(main())


@pytest.mark.long
def test_repeated_restarts_do_not_withhold_the_job_of_a_dead_worker():
    async def main():
        async with LocalCluster(1, seed=1) as cluster:
            queue = cluster.client().queue("payouts", str, visibility=2)
            await queue.put("ada")
            await queue.get()
            waiting = asyncio.create_task(queue.get())

            for _ in range(8):
                await asyncio.sleep(1)
                await cluster.kill("n1")
                await cluster.start("n1")

            assert waiting.done()
            assert waiting.result().attempt == 2

    run(main())
