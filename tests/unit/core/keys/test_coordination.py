"""Tests of change tracking, long polls, and the expiry of leases and keys on replicas."""

from itertools import product
from random import Random

import msgspec
import pytest

from aegis_replication._core.assembly.machines import services_for
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.groups.groups import Groups
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.events import PeerConnected, Persisted
from aegis_replication._core.replica.spec import GroupSpec, ReplicaLimits
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.log import ENTRY_FORMATS, FORMAT_HIGHEST, NOTHING, HardState, RecoveredGroup
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine import coordination as co
from aegis_replication.state_machine.sessions import SessionMachine
from tests.support import variants
from tests.support.group_lab import GROUP, GroupLab
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab

encode = msgspec.msgpack.encode


class Cluster(GroupLab):
    """Three engines with a leader. All nodes but `old` support the newest entry format."""

    def __init__(self, old="", **options):
        super().__init__(**options)
        for name, peer in product(self.names, repeat=2):
            self.tell(name, PeerConnected(peer, PeerInfo(format_highest=FORMAT_HIGHEST - (peer == old))))
        self.elect()

    @property
    def follower(self):
        return next(name for name in self.names if name != self.leader)

    def send(self, command):
        return self.ask(self.leader, encode((b"", 0, 0, command)))

    def do(self, command):
        number = self.send(command)
        self.run()
        return self.answer(number)

    def read(self, name, query):
        number = self.ask(name, wire.encode_read(1000, encode(query)), kind=wire.READ)
        self.run()
        return number

    def poll(self, name, start=b"a", end=b"b", wait_ms=5000):
        return self.read(name, co.Changes(start, end, 2, 0, wait_ms))

    def page(self, number):
        status, body = self.answer(number)
        assert status == wire.OK, body
        return msgspec.convert(body, co.ChangePage)

    def key_count(self):
        return len(self.replica(self.leader).machine.inner)


@pytest.fixture
def cluster():
    cluster = Cluster()
    cluster.do(co.LimitHistory())
    cluster.pass_time(100)
    return cluster


@pytest.fixture
def leased(cluster):
    cluster.do(co.Grant(5, 1000))
    cluster.do(kv.Store(b"a", b"", 5))
    return cluster


def test_first_select_on_leader_enables_change_tracking():
    cluster = Cluster()
    cluster.do(kv.Put(b"a", b"1"))
    cluster.read(cluster.leader, co.TrackingStats())
    assert cluster.answer(cluster.read(cluster.follower, co.Select()))[0] == wire.NOT_LEADER
    assert cluster.replica(cluster.leader).machine.inner.tracked is None

    status, (header, items, *_) = cluster.answer(cluster.read(cluster.leader, co.Select()))

    assert (status, items) == (wire.OK, [[b"a", [b"1", 1]]])
    assert co.Header(*header).term == cluster.replica(cluster.leader).raft.term
    assert len(cluster.replies) == 4


@variants.quick("\\xff\\xff")
@pytest.mark.parametrize("key", [b"", b"a", b"ab", b"a\xff", b"b", b"\xff\xff"])
def test_a_write_wakes_exactly_the_polls_whose_range_holds_its_key(cluster, key):
    bounds = [b"", b"a", b"a\0", b"ab", b"a\xff", b"b", b"c", b"\xff"]
    polls = {span: cluster.poll(cluster.follower, *span) for span in product(bounds, [*bounds, None])}

    cluster.do(kv.Put(key, b""))
    cluster.pass_time(100)

    woken = {span: cluster.page(number).changes[0].key for span, number in polls.items() if cluster.is_answered(number)}
    assert woken == {(start, end): key for start, end in polls if start <= key and (end is None or key < end)}


def test_idle_poll_times_out_with_advanced_revision(cluster):
    number = cluster.poll(cluster.leader, wait_ms=200)
    cluster.do(kv.Put(b"x", b""))
    cluster.pass_time(190)
    assert not cluster.is_answered(number)

    cluster.pass_time(10)

    assert (cluster.page(number).changes, cluster.page(number).next_revision) == ([], 3)


def test_idle_poll_returns_before_its_revision_is_trimmed(cluster):
    cluster.do(co.LimitHistory(rows_max=8))
    number = cluster.poll(cluster.leader)

    for _ in range(2):
        cluster.do(kv.Put(b"x", b""))

    assert cluster.page(number).next_revision == 4


def test_poll_returns_compacted_when_its_changes_were_trimmed(cluster):
    cluster.do(co.LimitHistory(rows_max=1))
    number = cluster.poll(cluster.leader)

    cluster.do(kv.batch([kv.Put(b"a", b""), kv.Put(b"x", b"")]))

    assert cluster.answer(number)[0] == wire.COMPACTED


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_partitioned_replica_ends_its_polls_and_refuses_new_ones(cluster, role):
    name = getattr(cluster, role)
    number = cluster.poll(name)

    cluster.cut = {name}
    cluster.pass_time(1500)

    assert cluster.page(number).changes == []
    assert cluster.answer(cluster.poll(name))[0] == wire.NOT_LEADER


def test_partitioned_leader_without_check_quorum_answers_no_poll():
    cluster = Cluster(check_quorum=False)
    cluster.do(co.LimitHistory())
    leader = cluster.leader

    cluster.cut = {leader}
    cluster.pass_time(1500)

    assert cluster.replica(leader).raft.is_leader
    assert not cluster.is_answered(cluster.poll(leader, wait_ms=0))


def test_poll_needs_majority_confirmation_after_read_lease_expires(cluster):
    core = cluster.cores[cluster.leader]
    cluster.answer(cluster.poll(cluster.leader, wait_ms=0))  # makes the leader fresh
    number = cluster.ask(
        cluster.leader, wire.encode_read(1000, encode(co.Changes(b"a", b"b", 2, 0, 5000))), kind=wire.READ
    )
    effects = core.take_effects()
    assert cluster.replica(cluster.leader).machine_services.watches.polls.parked

    core.release_leased(effects, effects.leased[0].until_ms)
    assert not effects.replies
    cluster.run()

    assert cluster.page(number).changes == []


def test_the_number_of_polls_is_limited(cluster, monkeypatch):
    monkeypatch.setattr("aegis_replication._core.keys.polls.POLLS_MAX", 1)
    cluster.poll(cluster.leader)

    assert cluster.answer(cluster.poll(cluster.leader))[0] == wire.OVERLOADED


@pytest.mark.long
def test_lease_expires_one_ttl_after_last_renewal(leased):
    leased.pass_time(930)
    assert leased.do(co.Renew((5,))) == (wire.OK, [1000])

    leased.pass_time(990)
    assert leased.key_count() == 1
    leased.pass_time(20)

    assert leased.key_count() == 0
    log = leased.replica(leased.leader).raft.log
    last_index = log.last_index
    leased.pass_time(1500)
    assert log.last_index == last_index


def test_lease_does_not_expire_during_cluster_outage(leased):
    leased.cut = set(leased.names)
    leased.pass_time(3000)

    leased.cut = set()
    leased.elect()

    assert leased.do(co.Renew((5,))) == (wire.OK, [1000])


def test_lease_does_not_expire_during_backup_pause(leased):
    commands = leased.replica(leased.leader).commands
    commands.pauses += 1
    leased.pass_time(2000)

    commands.pauses -= 1

    assert leased.do(co.Renew((5,))) == (wire.OK, [1000])


@pytest.mark.long
def test_abandoned_lease_expires_despite_frequent_leader_changes(leased):
    for _ in range(15):
        leased.replica(leased.leader).raft.transfer()
        leased.pass_time(250)

    assert leased.replica(leased.leader).raft.term > 10
    assert leased.key_count() == 0


def test_lease_renewal_bypasses_backpressure():
    cluster = Cluster(limits=ReplicaLimits(waiting_commands=2))
    cluster.do(co.Grant(5, 1000))

    numbers = [cluster.send(each) for each in [kv.Put(b"a", b"")] * 3 + [co.Renew((5,))]]
    cluster.run()

    assert [cluster.answer(number)[0] for number in numbers[2:]] == [wire.OVERLOADED, wire.OK]


@pytest.mark.long
def test_keys_exceeding_one_expiry_batch_expire_on_time(cluster):
    cluster.do(kv.batch(kv.Store(b"%d" % number, b"", ttl_ms=100) for number in range(2100)))
    cluster.pass_time(90)
    assert cluster.key_count() == 2100

    cluster.pass_time(10)

    assert cluster.key_count() == 0


@pytest.mark.long
def test_split_drops_polls_and_both_shards_expire_lease_after_restart():
    cluster = ShardedGroupLab(strategy="range", auto_rebalance=False)
    head = wire.GENERATION.pack(1)
    for command in (co.Grant(5, 8000), kv.Store(b"a", b"", 5), kv.Store(b"z", b"", 5)):
        assert cluster.ask_leader(wire.COMMAND, SHARD, head + encode((b"", 0, 0, command)))[0] == wire.OK
    poll = cluster.send("n2", wire.READ, SHARD, head + wire.encode_read(0, encode(co.Changes(b"", None, 4, 0, 5000))))

    cluster.split(b"m")
    cluster.rest()
    cluster.kill(*cluster.initial_voters)
    for name in cluster.initial_voters:
        cluster.start(name)

    assert cluster.replies[poll][0] == wire.DROPPED
    assert (cluster.get(b"a"), cluster.get(b"z")) == (b"", b"")
    cluster.pass_time(8000)
    count = wire.GENERATION.pack(2) + encode(kv.Count())
    assert [cluster.ask_leader(wire.QUERY, shard, count) for shard in (SHARD, SHARD + 1)] == [(wire.OK, 0)] * 2


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_waiting_poll_skips_unrelated_revision_larger_than_history(cluster, role):
    cluster.do(co.LimitHistory(rows_max=1))
    number = cluster.poll(getattr(cluster, role))

    cluster.do(kv.batch([kv.Put(b"0", b""), kv.Put(b"x", b"")]))
    cluster.pass_time(100)

    assert (cluster.page(number).changes, cluster.page(number).next_revision) == ([], 3)


@pytest.mark.long
def test_header_time_advances_after_clock_is_set_back():
    cluster = Cluster()
    cluster.ahead_ms = dict.fromkeys(cluster.names, 86_400_000)
    cluster.pass_time(61_000)
    cluster.do(co.LimitHistory())
    cluster.ahead_ms = {}
    cluster.pass_time(61_000)
    before = cluster.page(cluster.poll(cluster.leader, wait_ms=0)).header.now_ms

    cluster.pass_time(1_000)

    assert cluster.page(cluster.poll(cluster.leader, wait_ms=0)).header.now_ms - before == pytest.approx(900, abs=10)


def test_a_follower_that_missed_an_election_answers_its_polls(cluster):
    old, follower = cluster.leader, cluster.follower
    number = cluster.poll(follower)
    successor = next(name for name in cluster.names if name not in (old, follower))
    cluster.cut = {follower}
    cluster.replica(old).raft.transfer(successor)
    cluster.tell(old, PeerConnected(successor, PeerInfo(format_highest=FORMAT_HIGHEST)))
    cluster.pass_time(10)
    assert not cluster.is_answered(number)

    cluster.cut = set()
    cluster.pass_time(100)

    assert cluster.page(number).header.term == cluster.replica(successor).raft.term


def test_a_refusal_takes_the_features_of_a_later_entry_format_from_the_table(monkeypatch):
    monkeypatch.setattr(kv.Put, "format_lowest", FORMAT_HIGHEST)

    status, why = Cluster(old="n3").do(kv.Put(b"a", b""))

    assert status == wire.INVALID
    assert why.startswith(f"{ENTRY_FORMATS[FORMAT_HIGHEST]} need entry format {FORMAT_HIGHEST}: start and upgrade")


def test_a_woken_poll_is_answered_before_the_write_that_woke_it(cluster):
    poll = cluster.poll(cluster.leader)

    write = cluster.send(kv.Put(b"a", b""))
    cluster.run()

    assert [number for _, number, _, _ in cluster.replies[-2:]] == [poll, write]


def test_a_parked_poll_sets_the_deadline_of_its_replica(cluster):
    follower = cluster.replica(cluster.follower)

    cluster.poll(cluster.follower, wait_ms=7)

    assert follower.deadline_ms == follower.now_ms + 7


def test_no_deadline_is_overdue_while_an_entry_is_partly_applied(leased):
    """An overloaded disk store can stall in the middle of an entry. The node's timer must not fire in a loop then."""
    leased.poll(leased.leader, start=b"x", end=b"y", wait_ms=100)
    replica = leased.replica(leased.leader)
    assert replica.machine_services.watches.polls.parked
    replica.commands.status.pause_entry(iter(()))

    leased.pass_time(200)

    assert replica.deadline_ms > replica.now_ms


def test_read_on_a_restarted_sole_node_waits_for_the_expiry_of_ended_leases():
    cluster = Cluster(names=["n1"])
    cluster.do(co.Grant(5, 1000))
    cluster.do(kv.Store(b"a", b"", 5))
    stopped, raft = cluster.cores["n1"], cluster.replica("n1").raft
    entries = [entry for _, write in cluster.writes for entry in write.entries]
    spec = GroupSpec(
        raft.config,
        SessionMachine(KeyValueMachine()),
        RecoveredGroup(HardState(raft.term), NOTHING, entries),
        services_for,
    )
    cluster.now_ms += 60_000
    cluster.cores["n1"] = Groups(
        node="n1", specs={GROUP: spec}, random=Random(1), now_ms=cluster.now_ms, downtime=stopped.downtime
    )
    cluster.held["n1"] = []
    while cluster.replica("n1").applied <= len(entries):  # until the new term's no-op is applied
        if cluster.held["n1"]:
            cluster.tell("n1", Persisted(GROUP, cluster.held["n1"].pop(0).number))
        cluster.pass_time(10)

    read = cluster.get("n1", b"a")
    cluster.run()
    cluster.finish_writes("n1")
    cluster.pass_time(100)

    assert cluster.answer(read) == (wire.OK, None)


def test_lease_granted_while_a_sole_node_replays_its_log_does_not_lose_the_downtime():
    cluster = Cluster(names=["n1"])
    cluster.do(co.Grant(5, 1000))
    stopped, raft = cluster.cores["n1"], cluster.replica("n1").raft
    entries = [entry for _, write in cluster.writes for entry in write.entries]
    recovered = RecoveredGroup(HardState(raft.term), NOTHING, entries)
    spec = GroupSpec(
        raft.config, SessionMachine(KeyValueMachine()), recovered, services_for, limits=ReplicaLimits(apply_commands=1)
    )
    cluster.now_ms += 60_000
    core = cluster.cores["n1"] = Groups(
        node="n1", specs={GROUP: spec}, random=Random(1), now_ms=cluster.now_ms, downtime=stopped.downtime
    )
    while not cluster.replica("n1").raft.is_leader:
        cluster.held["n1"] = []
        cluster.pass_time(10)
        for write in cluster.held["n1"]:
            cluster.tell("n1", Persisted(GROUP, write.number))
    cluster.held["n1"] = []

    early = cluster.send(co.Grant(6, 1000))
    cluster.run()
    cluster.finish_writes("n1")

    assert (cluster.answer(early)[0], cluster.do(co.Grant(6, 1000))) == (wire.REFUSED, (wire.OK, True))
    cluster.pass_time(500)
    assert [each.id for each in core.home.machine.inner.tracked.leases.since(0)] == [6]
