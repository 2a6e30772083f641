"""Tests of leader reads, follower reads, lease reads and reads with bounded staleness."""

import pytest

from aegis_replication._core.consensus.messages import ReadIndex
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import Persisted
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.state_machine import commands
from tests.support.group_lab import GroupLab


@pytest.fixture
def cluster() -> GroupLab:
    cores = GroupLab()
    cores.elect()
    return cores


@pytest.fixture
def leased() -> GroupLab:
    """A cluster whose leader holds a read lease, and in which key `k` has the value `old`."""
    cores = GroupLab()
    leader = cores.elect()
    cores.put(leader, b"k", b"old")
    cores.run()
    cores.replica(leader).raft.set_lease(150)
    cores.pass_time(200)
    assert cores.replica(leader).raft.lease_until_ms > cores.now_ms
    return cores


def read(cluster: GroupLab, name: str, key: bytes = b"k", *, staleness_ms: int = 0) -> int:
    """Send a read that any replica may answer, and return the request's number."""
    body = wire.encode_read(staleness_ms, commands.encode_query(commands.Get(key)))
    return cluster.ask(name, body, kind=wire.READ)


def follower_of(cluster: GroupLab) -> str:
    return next(name for name in cluster.names if name != cluster.leader)


# --- follower reads ---------------------------------------------------------------------------------------------------


def test_follower_read_sees_acknowledged_write(cluster: GroupLab) -> None:
    write = cluster.put(cluster.leader, b"k", b"v")
    cluster.run()
    assert cluster.answer(write)[0] == wire.OK

    request = read(cluster, follower_of(cluster))
    cluster.run()
    cluster.pass_time(100)

    assert cluster.answer(request) == (wire.OK, [b"v", 1])


def test_concurrent_follower_reads_share_one_read_index_request(cluster: GroupLab) -> None:
    follower = follower_of(cluster)

    requests = [read(cluster, follower) for _ in range(50)]
    cluster.run()
    cluster.pass_time(100)

    assert sum(isinstance(message, ReadIndex) for _, _, message in cluster.messages) == 1
    assert all(cluster.answer(request)[0] == wire.OK for request in requests)


def test_follower_read_waits_until_read_index_is_applied(cluster: GroupLab) -> None:
    follower = follower_of(cluster)
    cluster.held[follower] = []
    write = cluster.put(cluster.leader, b"k", b"v")
    cluster.run()
    assert cluster.answer(write)[0] == wire.OK

    request = read(cluster, follower)
    cluster.run()
    cluster.pass_time(60)
    answered_before = cluster.is_answered(request)
    cluster.finish_writes(follower)
    cluster.pass_time(60)

    assert not answered_before
    assert cluster.answer(request) == (wire.OK, [b"v", 1])


def test_follower_read_is_dropped_when_leader_is_lost(cluster: GroupLab) -> None:
    leader, follower = cluster.leader, follower_of(cluster)
    cluster.cut.add(leader)

    request = read(cluster, follower)
    cluster.run()
    cluster.pass_time(1000)

    assert cluster.answer(request)[0] == wire.DROPPED


def test_follower_without_leader_answers_read_with_not_leader() -> None:
    cluster = GroupLab()

    request = read(cluster, "n1")
    cluster.run()

    assert cluster.answer(request) == (wire.NOT_LEADER, [None, None])


def test_leader_serves_reads_addressed_to_any_replica(cluster: GroupLab) -> None:
    request = read(cluster, cluster.leader)
    cluster.run()

    assert cluster.answer(request) == (wire.OK, None)


def test_truncated_read_request_is_invalid(cluster: GroupLab) -> None:
    requests = [cluster.ask(follower_of(cluster), body, kind=wire.READ) for body in (b"", b"\0\0\0")]
    cluster.run()

    assert [cluster.answer(request)[0] for request in requests] == [wire.INVALID] * 2


def test_number_of_pending_reads_is_limited() -> None:
    cluster = GroupLab(limits=ReplicaLimits(waiting_reads=10))
    leader = cluster.elect()
    follower = follower_of(cluster)
    cluster.cut.add(leader)

    requests = []
    for _ in range(4):
        requests += [read(cluster, follower) for _ in range(4)]
        cluster.run()
    cluster.run()

    refused = [request for request in requests if cluster.is_answered(request)]
    assert refused == requests[10:]
    assert {cluster.answer(request)[0] for request in refused} == {wire.OVERLOADED}


def test_total_bytes_of_pending_reads_are_limited() -> None:
    cluster = GroupLab(limits=ReplicaLimits(waiting_read_bytes=1000))
    leader = cluster.elect()
    cluster.cut.update(name for name in cluster.names if name != leader)

    requests = []
    for _ in range(8):
        requests.append(cluster.get(leader, b"k" * 300))
        cluster.run()
    refused = [request for request in requests if cluster.is_answered(request)]
    cluster.cut.clear()
    cluster.pass_time(100)
    after = cluster.get(leader, b"k" * 300)
    cluster.run()

    assert refused == requests[3:]
    assert {cluster.answer(request)[0] for request in refused} == {wire.OVERLOADED}
    assert {cluster.answer(request)[0] for request in (*requests[:3], after)} == {wire.OK}


def test_leader_unable_to_commit_limits_pending_reads() -> None:
    cluster = GroupLab(limits=ReplicaLimits(waiting_reads=10))
    leader = cluster.elect()
    follower = follower_of(cluster)
    cluster.cut.update(name for name in cluster.names if name != leader)
    cluster.put(leader, b"k", b"only the old leader has it, so that no other can be the next")
    cluster.pass_time(1000)
    cluster.cut.discard(follower)
    cluster.held[follower] = []
    for _ in range(200):
        cluster.pass_time(10)
        if cluster.replica(leader).raft.is_leader:
            break
        held, cluster.held[follower] = cluster.held[follower], []
        for write in held:  # its vote, but not what the leader then asks it to store
            cluster.tell(follower, Persisted(write.group, write.number))
        cluster.run()

    requests = []
    for _ in range(30):
        requests.append(cluster.get(leader, b"k"))
        cluster.pass_time(20)
    is_leader_still = cluster.replica(leader).raft.is_leader
    refused = [request for request in requests if cluster.is_answered(request)]
    cluster.finish_writes(follower)
    cluster.pass_time(100)

    assert is_leader_still
    assert refused == requests[10:]
    assert {cluster.answer(request)[0] for request in refused} == {wire.OVERLOADED}
    assert {cluster.answer(request)[0] for request in requests[:10]} == {wire.OK}


def test_answered_reads_no_longer_count_towards_limit() -> None:
    cluster = GroupLab(limits=ReplicaLimits(waiting_reads=10))
    cluster.elect()
    follower = follower_of(cluster)

    for _ in range(5):
        requests = [read(cluster, follower) for _ in range(10)]
        cluster.run()
        cluster.pass_time(100)

        assert {cluster.answer(request)[0] for request in requests} == {wire.OK}


# --- bounded staleness ------------------------------------------------------------------------------------------------


def test_stale_read_reuses_recent_read_index(cluster: GroupLab) -> None:
    follower = follower_of(cluster)
    read(cluster, follower, staleness_ms=1000)
    cluster.run()
    cluster.pass_time(100)
    asked = sum(isinstance(message, ReadIndex) for _, _, message in cluster.messages)

    request = read(cluster, follower, staleness_ms=1000)
    cluster.run()

    assert cluster.answer(request)[0] == wire.OK
    assert sum(isinstance(message, ReadIndex) for _, _, message in cluster.messages) == asked


def test_stale_read_requests_new_read_index_after_staleness_bound(cluster: GroupLab) -> None:
    follower = follower_of(cluster)
    read(cluster, follower, staleness_ms=1000)
    cluster.run()
    cluster.pass_time(1000)
    asked = sum(isinstance(message, ReadIndex) for _, _, message in cluster.messages)

    request = read(cluster, follower, staleness_ms=1000)
    cluster.run()
    cluster.pass_time(100)

    assert cluster.answer(request)[0] == wire.OK
    assert sum(isinstance(message, ReadIndex) for _, _, message in cluster.messages) == asked + 1


# --- lease reads ------------------------------------------------------------------------------------------------------


def get(cluster: GroupLab, name: str) -> tuple[int, Effects]:
    """Send a read to the leader, and return the request's number and the effects."""
    request = cluster.get(name, b"k")
    return request, cluster.cores[name].take_effects()


def test_lease_read_sends_no_peer_messages(leased: GroupLab) -> None:
    leader = leased.leader

    _, effects = get(leased, leader)

    assert effects.messages == []
    assert len(effects.leased) == 1


def test_lease_read_reply_is_released_before_lease_expires(leased: GroupLab) -> None:
    leader = leased.leader
    request, effects = get(leased, leader)
    until_ms = effects.leased[0].until_ms

    leased.cores[leader].release_leased(effects, until_ms - 0.001)

    assert [wire.decode_reply(packet[4:])[0] for _, packet in effects.replies] == [request]
    assert effects.leased == []


def test_lease_read_falls_back_to_quorum_after_lease_expires(leased: GroupLab) -> None:
    """This holds however long the process was paused after it last read the clock."""
    leader = leased.leader
    request, effects = get(leased, leader)

    leased.cores[leader].release_leased(effects, effects.leased[0].until_ms)
    withheld = effects.replies == []
    leased.run()

    assert withheld
    assert leased.answer(request) == (wire.OK, [b"old", 1]), "a majority has confirmed it after all"


@pytest.mark.long
def test_expired_lease_read_on_deposed_leader_is_not_served(leased: GroupLab) -> None:
    leader = leased.leader
    leased.cut.add(leader)
    request, effects = get(leased, leader)

    leased.cores[leader].release_leased(effects, effects.leased[0].until_ms)
    leased.run()
    leased.pass_time(1000)

    assert leased.answer(request)[0] in (wire.NOT_LEADER, wire.DROPPED)
