"""Tests of the claims that wait on a leader for jobs."""

import asyncio

import msgspec
import pytest

from aegis_replication import LocalCluster
from aegis_replication._core.keys import claims
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.reservations import Reserve
from aegis_replication._keys import queues
from aegis_replication._keys.queues import Claim
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine.message import Footprint
from tests.support import variants
from tests.support.claims import Cluster, claim, job
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab


@pytest.fixture
def cluster():
    return Cluster()


@pytest.fixture
def examined(monkeypatch):
    """The keys that the leader and the machines have examined."""
    keys, due_ms_of = [], queues.due_ms_of
    monkeypatch.setattr(queues, "due_ms_of", lambda prefix, key: keys.append(key) or due_ms_of(prefix, key))
    return keys


def test_a_new_job_wakes_only_the_newest_waiter(cluster):
    waiters, logged = [cluster.do(claim()) for _ in range(20)], cluster.logged

    cluster.do(job(1))

    assert list(filter(cluster.is_answered, waiters)) == waiters[-1:]
    assert (cluster.jobs(*waiters), cluster.logged) == ([1], logged + 2)


def test_jobs_of_one_batch_wake_as_many_waiters_as_they_need(cluster):
    waiters = [cluster.do(claim(2)) for _ in range(5)]

    cluster.do(kv.batch(map(job, range(5))))

    assert [cluster.jobs(each) for each in waiters] == [[], [], [4], [2, 3], [0, 1]]


def test_a_job_wakes_no_second_waiter_while_its_claim_is_uncommitted(cluster):
    cluster.do(job(1))
    cluster.held = {name: [] for name in cluster.names}
    waiters = [cluster.do(claim()) for _ in range(3)]

    for name in cluster.names:
        cluster.finish_writes(name)

    assert list(filter(cluster.is_answered, waiters)) == waiters[:1]


def test_an_idle_waiter_times_out_without_logging_or_scanning(cluster, examined):
    cluster.do(job(1, due_ms=10**9))
    waiter, logged = cluster.do(claim(wait_ms=300)), cluster.logged
    examined.clear()

    cluster.do(kv.Put(b"other", b""))
    cluster.pass_time(290)
    assert not cluster.is_answered(waiter)
    assert not examined
    cluster.pass_time(10)

    assert cluster.answer(waiter) == (wire.OK, [cluster.now_ms, []])
    assert cluster.logged == logged + 1


def test_the_leader_stops_observing_writes_after_the_last_claim(cluster):
    machine = cluster.replica(cluster.leader).machine.inner
    handler = machine.handlers[kv.Put]

    assert cluster.answer(cluster.do(claim(wait_ms=0)))[1][1] == []
    assert machine.handlers[kv.Put] != handler
    cluster.pass_time(1100)

    assert machine.handlers[kv.Put] == handler


@variants.quick("delay")
@pytest.mark.parametrize("cause", ["delay", "lapse", "shortened"])
def test_a_job_wakes_one_waiter_when_it_becomes_available(cluster, cause):
    at_ms = int(cluster.now_ms) + 200
    cluster.do(job(1, at_ms) if cause == "delay" else job(1))
    if cause != "delay":
        cluster.do(claim(visibility_ms=200 if cause == "lapse" else 60_000))
    waiters = [cluster.do(claim()) for _ in range(3)]
    if cause == "shortened":
        cluster.do(job(1, until_ms=at_ms))

    cluster.pass_time(190)
    assert not any(map(cluster.is_answered, waiters))
    cluster.pass_time(10)

    assert (sum(map(cluster.is_answered, waiters)), cluster.jobs(*waiters)) == (1, [1])


def test_a_job_that_sorts_before_those_in_flight_is_claimed(cluster):
    cluster.do(job(5))
    cluster.do(claim())
    waiter = cluster.do(claim())

    cluster.do(job(1))

    assert cluster.jobs(waiter) == [1]


@pytest.mark.long
def test_the_cost_of_a_claim_does_not_grow_with_other_jobs(cluster, examined):
    in_flight = 3 * queues.CLAIM_COST_MAX
    cluster.do(kv.batch(job(number, until_ms=10**9 * (number < in_flight)) for number in range(in_flight + 500)))
    first = cluster.do(claim(wait_ms=0))
    cluster.pass_time(50)
    assert cluster.jobs(first) == [in_flight]
    examined.clear()

    taken = cluster.jobs(*[cluster.do(claim()) for _ in range(100)])

    assert taken == list(range(in_flight + 1, in_flight + 101))
    assert len(examined) <= 100 * 5


def test_an_old_claim_is_not_starved_while_there_are_jobs(cluster, monkeypatch):
    monkeypatch.setattr(claims, "CLAIM_COST_MAX", 1)
    waiters = [cluster.do(claim()) for _ in range(4)]

    cluster.do(kv.batch(map(job, range(4))))

    assert cluster.jobs(*waiters) == [1, 2, 3, 0]


@variants.quick("True")
@pytest.mark.parametrize("is_committed", [True, False])
def test_a_retried_claim_returns_its_first_result_without_waiting(cluster, is_committed):
    cluster.do(job(1))
    cluster.held = {} if is_committed else {name: [] for name in cluster.names}
    first, second = cluster.do(claim(), sequence=1), cluster.do(claim(), sequence=1)

    for name in list(cluster.held):
        cluster.finish_writes(name)

    assert cluster.jobs(first) == [1]
    assert cluster.answer(second) == cluster.answer(first)


def test_a_retried_claim_replaces_its_waiting_attempt(cluster):
    first, second = cluster.do(claim(), sequence=1), cluster.do(claim(), sequence=1)

    cluster.do(job(1))

    assert (cluster.answer(first)[0], cluster.jobs(second)) == (wire.DROPPED, [1])


def test_a_withdrawn_claim_is_not_offered_the_next_job(cluster):
    waiter = cluster.do(claim())
    for sequence in range(1, 21):
        cluster.do(claim(), sequence)
        cluster.do(claim(0, wait_ms=0), sequence)
    logged = cluster.logged

    cluster.do(job(1))

    assert (cluster.jobs(waiter), cluster.logged) == ([1], logged + 2)


async def test_a_waiter_whose_connection_has_closed_takes_no_job():
    async with LocalCluster(1) as local:
        db, leaving = local.client(), local.client()
        await db.put("other", "")
        waiting = local.nodes[await local.wait_leader()].replica().machine_services.claims.waiters
        request = asyncio.ensure_future(leaving._write(claim(), None, None))
        while not waiting:
            await db.get("other")

        request.cancel()
        await leaving.close()
        await db.put(job(1).key, job(1).value)

        assert len((await db._write(claim(wait_ms=0), None, None)).jobs) == 1


def test_a_job_goes_to_the_next_waiter_if_its_claim_is_refused(cluster):
    waiter, refused = cluster.do(claim()), cluster.do(claim(), sequence=10**6)

    cluster.do(job(1))

    assert (cluster.answer(refused)[0], cluster.jobs(waiter)) == (wire.REFUSED, [1])


def test_claims_beyond_the_limit_are_refused_until_others_end(cluster, monkeypatch):
    monkeypatch.setattr(claims, "CLAIMS_MAX", 3)
    waiters = [cluster.do(claim()) for _ in range(3)]
    assert cluster.answer(waiters[2])[0] == wire.OVERLOADED

    cluster.do(job(1))

    assert not cluster.is_answered(cluster.do(claim()))


@variants.quick("command2")
@pytest.mark.parametrize("command", [claim(0), claim(name=b"x" * 2000), Claim(b"q/", b"q/a", b"q/b", 1, 1, 5000)])
def test_a_claim_for_no_job_with_large_bounds_or_with_other_bounds_does_not_wait(cluster, command):
    cluster.do(claim())

    assert cluster.answer(cluster.do(command)) == (wire.OK, [cluster.now_ms, []])


def test_a_claim_does_not_wait_for_a_reservation(cluster):
    cluster.do(job(1))
    reserve = Reserve(1, 0, 1000, Footprint(written=(job(2).key,)))
    cluster.ask(cluster.leader, msgspec.msgpack.encode(reserve), kind=wire.RESERVE)
    cluster.run()
    assert not cluster.is_answered(cluster.do(job(2)))

    assert cluster.jobs(cluster.do(claim())) == [1]


def test_waiters_are_redirected_when_the_leader_steps_down(cluster):
    waiter = cluster.do(claim())

    cluster.replica(cluster.leader).hand_over()
    cluster.pass_time(200)

    assert cluster.answer(waiter)[0] == wire.NOT_LEADER


@pytest.mark.long
def test_a_split_sends_waiters_back_and_each_shard_claims_only_its_own_jobs():
    cores = ShardedGroupLab(strategy="range")
    jobs = [job(number) for number in (1, 2)]
    for each in jobs:
        cores.put(each.key, each.value)

    def body(command, generation):
        return wire.GENERATION.pack(generation) + kv.encode_command(b"", 0, 0, command)

    waiter = cores.send(cores.leader(SHARD), wire.COMMAND, SHARD, body(claim(name=b"x"), 1))
    cores.split(jobs[1].key)

    assert cores.replies[waiter][0] == wire.DROPPED
    for each in jobs:
        _, (_, taken) = cores.ask_leader(wire.COMMAND, cores.shard_of(each.key), body(claim(9), 2))
        assert [key for key, _, _ in taken] == [each.key]
