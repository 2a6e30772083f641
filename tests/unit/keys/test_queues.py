"""Tests of the Claim command in the key-value machine."""

from types import GeneratorType

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.transactions.commands import Prepare, Resolve, transaction_id
from aegis_replication._keys.queues import (
    CLAIM_COST_MAX,
    JOBS_PER_CLAIM_MAX,
    Claim,
    Claimed,
    JobScan,
    decode_job,
    encode_job,
    job_key,
)
from aegis_replication.errors import InvalidCommand
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine.base import finish
from aegis_replication.state_machine.coordination import Track

TRANSACTION = transaction_id(3, bytes(16), 1)


def do(machine, command):
    result = machine.handlers[type(command)](command)
    return finish(result) if type(result) is GeneratorType else result


def job(due_ms, *, attempt=0, until_ms=0, body=b""):
    return kv.Put(job_key(b"q/", due_ms), encode_job(attempt, until_ms, body))


def holding(*puts):
    machine = shard_machine().inner
    machine.now_ms = 10_000
    do(machine, kv.batch(puts))
    return machine


def claim(machine, count=9, start=b"q/", end=b"q0"):
    return [each.key for each in do(machine, Claim(b"q/", start, end, count, 500)).jobs]


def test_a_claim_counts_the_attempt_and_gives_the_job_a_new_version():
    machine = holding(job(1, attempt=2, body=b"x"))
    do(machine, Track(1))

    claimed = do(machine, Claim(b"q/", b"q/", b"q0", 1, 500))

    assert claimed == Claimed(10_000, (kv.KeyValue(job(1).key, encode_job(3, 10_500, b"x"), 2),))
    assert machine.store.get(job(1).key)[:2] == (claimed.jobs[0].value, 2)
    assert [row[2] for row in machine.tracked.history.rows.since(2)] == [job(1).key]


def test_a_claim_takes_only_jobs_that_are_due_and_unclaimed_in_order():
    machine = holding(job(1, until_ms=10_001), job(2, until_ms=10_000), job(3), job(10_000), job(10_001))

    taken = [claim(machine, 2), claim(machine), claim(machine)]

    assert taken == [[job(2).key, job(3).key], [job(10_000).key], []]


def test_a_scan_tells_the_next_lapse_from_the_last_spared_claim():
    ends_ms = [10_500, 10_001, 10_000, 9_500]
    machine = holding(*[job(due_ms, until_ms=until_ms) for due_ms, until_ms in enumerate(ends_ms)])
    scan = JobScan(machine, b"q/", b"q/", b"q0", 10_000, spares_after_ms=9_000)

    assert scan.take(9) == []
    assert (scan.lapse_ms, scan.spared_ms) == (10_001, 10_000)


def test_a_claim_without_jobs_changes_nothing():
    machine = holding(job(1))

    assert claim(machine, 0) == claim(machine, start=job(2).key) == claim(machine, end=job(1).key) == []
    assert machine.revision == 1


def test_a_claim_skips_a_locked_job_and_leaves_the_transaction_to_commit():
    machine = holding(job(1), job(2))
    do(machine, Prepare(TRANSACTION, kv.batch([kv.Delete(job(1).key), job(3)])))

    assert claim(machine) == [job(2).key]
    do(machine, Resolve(((TRANSACTION, True),)))
    assert claim(machine) == [job(3).key]


@pytest.mark.parametrize("value", [b"", b"\x01short", b"a value without a header"])
def test_a_foreign_key_is_claimed_with_its_value_as_the_body(value):
    machine = holding(kv.Put(b"q/", value), kv.Put(b"q/text", value), job(1))

    assert claim(machine) == [b"q/", job(1).key]
    assert decode_job(machine.store.get(b"q/")[0]) == (1, 10_500, value)


def test_the_highest_attempt_does_not_overflow():
    machine = holding(job(1, attempt=2**32 - 1))

    assert decode_job(machine.store.get(*claim(machine))[0])[0] == 2**32 - 1


def test_a_claim_is_bounded_in_rows_and_bytes():
    in_flight = [job(due_ms, until_ms=20_000) for due_ms in range(CLAIM_COST_MAX)]

    assert claim(holding(*in_flight, job(5000))) == []
    assert claim(holding(*in_flight[1:], job(5000))) == [job(5000).key]
    assert len(claim(holding(*[job(due_ms, body=bytes(600_000)) for due_ms in range(3)]))) == 2


@pytest.mark.parametrize(
    "command",
    [
        Claim(b"q/", b"q", b"q0", 1, 1),
        Claim(b"q/", b"q/", b"q1", 1, 1),
        Claim(b"q/", b"q/b", b"q/a", 1, 1),
        Claim(b"q/", b"q/", b"q/", 1, 1),  # an empty range needs no role
        Claim(b"q/", b"q/", b"q0", -1, 1),
        Claim(b"q/", b"q/", b"q0", JOBS_PER_CLAIM_MAX + 1, 1),
        Claim(b"q/", b"q/", b"q0", 1, 0),
        Claim(b"q/", b"q/", b"q0", 1, 2**63),
        Claim(b"q/", b"q/", b"q0", 1, 1, 5001),
    ],
)
def test_a_claim_with_arguments_out_of_bounds_is_refused(command):
    with pytest.raises(InvalidCommand):
        holding().check(command)
