"""Tests of the time that a leader gives workers to extend their claims after an outage."""

import pytest

from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._keys.queues import Claim
from aegis_replication.state_machine import commands as kv
from tests.support import variants
from tests.support.claims import Cluster, claim, job
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab

VISIBILITY_MS = 1000


def take(count=1, wait_ms=5000):
    return claim(count, visibility_ms=VISIBILITY_MS, wait_ms=wait_ms)


def freeze(cluster):
    cluster.now_ms += 2 * VISIBILITY_MS
    cluster.pass_time(10)
    cluster.elect()


def partition(cluster):
    cluster.cut = {*cluster.names}
    cluster.pass_time(2 * VISIBILITY_MS)
    cluster.cut = set()
    cluster.elect()


def fill_disks(cluster):
    for room_bytes, ms in (0, 2 * VISIBILITY_MS), (None, 10):
        for name in cluster.names:
            cluster.replica(name).on_room_changed(room_bytes, "the disk is full", Effects())
        cluster.pass_time(ms)
    cluster.elect()


def pause_for_backup(cluster):
    for pauses, ms in (1, 2 * VISIBILITY_MS), (0, 10):
        cluster.replica(cluster.leader).commands.pauses = pauses
        cluster.pass_time(ms)


def hand_over(cluster):
    cluster.replica(cluster.leader).hand_over()
    cluster.pass_time(100)


@pytest.fixture
def cluster():
    """A cluster in which job 2 has just been claimed."""
    cluster = Cluster()
    cluster.do(job(2))
    assert cluster.jobs(cluster.do(take())) == [2]
    cluster.pass_time(100)
    return cluster


@pytest.mark.promise("A single outage of the cluster doesn't cost a worker its job")
@variants.quick("fill_disks")
@pytest.mark.parametrize("outage", [freeze, partition, fill_disks, pause_for_backup])
def test_a_claim_lapses_one_visibility_after_an_outage(cluster, outage):
    outage(cluster)
    waiter = cluster.do(take())

    cluster.pass_time(0.7 * VISIBILITY_MS)
    assert cluster.jobs(waiter, cluster.do(take(wait_ms=0))) == []
    second = cluster.do(take())
    cluster.pass_time(0.4 * VISIBILITY_MS)

    assert cluster.jobs(waiter, second) == [2]


@pytest.mark.parametrize("command", [take(9), take(9, 0), Claim(b"q/", b"q/", b"q/z", 9, VISIBILITY_MS)])
def test_claims_take_the_jobs_around_a_spared_one(cluster, command):
    freeze(cluster)
    cluster.do(take(wait_ms=0))  # other bounds than these make a claim unusual
    cluster.do(kv.batch([job(1), job(3)]))

    assert cluster.jobs(*[cluster.do(command) for _ in range(3)]) == [1, 3]


def test_a_job_that_is_returned_after_an_outage_is_available_at_once(cluster):
    freeze(cluster)
    cluster.do(take(wait_ms=0))
    waiter = cluster.do(take())

    cluster.do(job(2, until_ms=0))

    assert cluster.jobs(waiter) == [2]


def test_an_extension_that_an_outage_has_delayed_keeps_the_job_spared(cluster):
    extension = job(2, until_ms=int(cluster.now_ms) + VISIBILITY_MS)
    freeze(cluster)
    cluster.do(take(wait_ms=0))
    waiter = cluster.do(take())

    cluster.do(extension)

    assert not cluster.is_answered(waiter)


def test_a_claim_that_lapsed_before_an_outage_is_not_spared(cluster):
    cluster.pass_time(VISIBILITY_MS)
    cluster.do(kv.Put(b"other", b""))
    cluster.pass_time(100)

    freeze(cluster)

    assert cluster.jobs(cluster.do(take())) == [2]


def test_a_second_election_does_not_end_the_grace(cluster):
    partition(cluster)
    cluster.do(kv.Put(b"other", b""))
    cluster.pass_time(100)

    hand_over(cluster)

    assert cluster.jobs(cluster.do(take(wait_ms=0))) == []


def test_repeated_elections_do_not_withhold_the_job_of_a_dead_worker(cluster):
    waiters = []
    for _ in range(12):
        hand_over(cluster)
        waiters.append(cluster.do(take()))
        cluster.pass_time(VISIBILITY_MS / 5)

    served = [each for each in waiters if cluster.is_answered(each) and cluster.answer(each)[0] == wire.OK]
    assert cluster.jobs(*served) == [2]


@pytest.mark.long
def test_both_shards_of_a_split_spare_their_claims():
    cores = ShardedGroupLab(strategy="range")
    jobs = [job(number, until_ms=1) for number in (1, 2)]
    for each in jobs:
        cores.put(each.key, each.value)
    cores.split(jobs[1].key)

    def taken():
        command = claim(visibility_ms=3 * VISIBILITY_MS, wait_ms=0)
        body = wire.GENERATION.pack(2) + kv.encode_command(b"", 0, 0, command)
        return [len(cores.ask_leader(wire.COMMAND, cores.shard_of(each.key), body)[1][1]) for each in jobs]

    assert cores.shard_of(jobs[0].key) == SHARD
    assert taken() == [0, 0]
    cores.pass_time(3 * VISIBILITY_MS)
    assert taken() == [1, 1]
