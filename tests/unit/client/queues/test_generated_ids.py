"""An id that `put` has generated prevents a duplicate as a chosen one does."""

import aegis_replication as aegis
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def test_generated_id_has_one_job_until_that_ends():
    async def main():
        async with aegis.open() as db:
            mail = db.queue("mail", str)
            id = await mail.put("ada")

            assert await mail.put("twin", id=id) is None
            async with db.transaction() as tx:
                assert await mail.within(tx).put("twin", id=id) is None
            job = await mail.get()
            async with db.transaction() as tx:
                await mail.within(tx).ack(job)
                assert await mail.within(tx).put("again", id=id, delay=60) == id

            assert [each.value async for each in mail.jobs()] == ["again"]

    run(main())
