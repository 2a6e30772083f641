"""Tests that the keys and values that clients write for a queue keep their encoding."""

import json
from pathlib import Path

from aegis_replication import DeadLetter

GOLDEN = json.loads(Path(__file__).with_name("queue-1.json").read_text())


async def test_stored_jobs_ids_and_dead_letters_keep_their_meaning(aegis_cluster):
    db = aegis_cluster.client()
    for key, value in GOLDEN.items():
        await db.put(bytes.fromhex(key), bytes.fromhex(value))
    mail = db.queue("mail", str)

    assert [each async for each in mail.dead_letters()] == [DeadLetter("b", "bob", 5, "OSError: refused")]
    assert await mail.put("again", id="a") is None
    job = await mail.get()
    assert (job.id, job.value, job.attempt) == ("a", "ada", 3)
    await job.ack()
    assert (await mail.purge_dead("b"), await db.count()) == (1, 0)
