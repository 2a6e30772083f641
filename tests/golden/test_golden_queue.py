"""Tests that the keys and values that clients write for a queue keep their encoding."""

import json
from pathlib import Path

from aegis_replication import DeadLetter
from aegis_replication._client.queues.layout import Body, QueueKeys, generated_id, parse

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


async def test_hint_and_claim_time_keep_their_encoding(aegis_cluster):
    db = aegis_cluster.client()
    for key, value in json.loads(Path(__file__).with_name("queue-2.json").read_text()).items():
        await db.put(bytes.fromhex(key), bytes.fromhex(value))
    id_key, job = await db.list()
    body = Body("a", b'"ada"', True, "OSError: refused", returns=1, claimed_attempt=2, claimed_at_ms=1_700_000_060_000)

    assert (parse(job), body.stored(2, 2**42)) == ((2, body), job.value)
    assert QueueKeys("queues", "mail").hint(job.key) == id_key.value
    assert generated_id(job.key) == "018bcfe5680070726f6475636575"
    found = await db.queue("mail", str).find("a")
    assert (found.state, found.value, found.due_at, found.claimed_for > 0) == ("claimed", "ada", 1_700_000_000, True)


async def test_ended_attempts_keep_their_encoding(aegis_cluster):
    db = aegis_cluster.client()
    ((key, value),) = json.loads(Path(__file__).with_name("queue-3.json").read_text()).items()
    await db.put(bytes.fromhex(key), bytes.fromhex(value))
    (job,) = await db.list()
    body = Body("a", b'"ada"', False, "OSError: refused", ended_attempts=2)

    assert (parse(job), body.stored(2)) == ((2, body), job.value)
    assert (await db.queue("mail", str).get()).attempt == 3
