"""Two clusters get the same seeded requests and faults. One skips no turn, and both must behave alike at each step."""

from collections import Counter
from contextlib import ExitStack
from functools import partial
from random import Random
from unittest.mock import patch

import msgspec
import pytest

from aegis_replication._core.assembly.sharded_groups import ShardedGroups
from aegis_replication._core.consensus import internal, without_turn
from aegis_replication._core.consensus.messages import SnapshotPending, TimeoutNow
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication._core.engines.shards.own_replica import OwnReplica
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import SetLease, encode_admin
from aegis_replication._core.replica.events import DiskSpaceChanged, Persisted
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.placed import PlacedReplica
from aegis_replication._core.transactions.commands import Reserve
from aegis_replication.errors import IncompatibleVersion
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.message import Footprint
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab, put_body
from tests.support.variants import long

FAULTS = ("reserve", "lease", "isolate", "lose_entries", "fill_disk", "fill_disks", "hold_disk", "halt", "restart")
GET = commands.encode_query(commands.Get(b"key"))


def fixed_deadline(state):
    """Give each node one election timeout, because only a turn draws anew."""
    return state.now_ms + 125 + 50 * int(state.node[1:])


def own_replica_type(core, group):
    """Keep the keys in an OwnReplica, which tells its leader when it has halted or replays."""
    return partial(OwnReplica, core.replicas, core._saved_catalog) if group else Replica


class Story(ShardedGroupLab):
    """A cluster with one shard. Each action takes a node's name."""

    def route(self, name, kind, body):
        self.send(name or "n1", kind, SHARD, wire.GENERATION.pack(1) + body)

    def write(self, name):
        self.send(self.leader(SHARD) or name, wire.COMMAND, SHARD, put_body(b"key", b"%d" % self.now_ms))

    def read(self, name):
        self.route(self.leader(SHARD), wire.QUERY, GET)

    def read_here(self, name):
        self.route(name, wire.READ, wire.encode_read(0, GET))

    def reserve(self, name):
        request = Reserve(1, hold_ms=200, keys=Footprint(written=(b"key",)))
        self.send(self.leader(SHARD) or name, wire.RESERVE, SHARD, msgspec.msgpack.encode(request))
        self.run()
        self.write(name)

    def lease(self, name):
        self.send(self.leader() or name, wire.ADMIN, 0, encode_admin(SetLease(name == "n1")))

    def isolate(self, name):
        self.cut(name, SHARD)

    def lose_entries(self, name):
        self.drops = lambda source, target, group, message: target == name and getattr(message, "entries", ())
        self.write(name)

    def fill_disk(self, name):
        self.cores[name].handle(DiskSpaceChanged(0, "its disk is full"))

    def fill_disks(self, name):
        for each in self.cores:
            self.fill_disk(each)

    def hold_disk(self, name):
        self.holds = lambda node, answer: node == name and type(answer) is Persisted
        self.write(name)

    def halt(self, name):
        if not (replica := self.cores[name]._replica(SHARD)).loading:
            replica.commands.halt(IncompatibleVersion("a test"))

    def restart(self, name):
        self.kill(name)
        self.start(name)

    def recover(self, name):
        self.heal()
        held, self.held, self.holds = self.held, [], lambda *_: False
        for answer in held:
            self.cores[name].handle(answer)
        for core in self.cores.values():
            core.handle(DiskSpaceChanged(None))
        if self.cores[name].replicas[SHARD].halted:
            self.restart(name)

    def observe(self):
        """Return what clients and operators can see."""
        seen, self.replies = {"replies": self.replies}, {}
        seen["sent"] = Counter(each for each in self.sent if type(each[3]) in (SnapshotPending, TimeoutNow))
        assert wire.INVALID not in [status for status, _ in seen["replies"].values()]
        self.sent.clear()
        for name, core in self.cores.items():
            replica, raft = core.replicas[SHARD], self.raft(name)
            progress = {peer: (each.match, each.is_level) for peer, each in internal.followers(raft).items()}
            positions = raft.log.last_index, raft.log.committed, replica.applied, replica.stalls.is_behind
            seen[name] = raft.role, raft.term, raft.leader, raft.may_propose, raft.deadline_ms, positions, progress
        return seen


def history(seed, faults=FAULTS, lengths=(16, 32, 64), request_share=0.1, *, skips_turns):
    """Return what is seen after each step of a run, which has each fault once."""
    random, seen = Random(seed), []
    with ExitStack() as stack:
        stack.enter_context(patch.object(ReplicaState, "draw_election_deadline", fixed_deadline))
        if not skips_turns:
            stack.enter_context(patch.object(PlacedReplica, "skip_turn", lambda *_: False))
            stack.enter_context(patch.object(PlacedReplica, "acknowledge_without_turn", lambda *_: False))
            stack.enter_context(patch.object(without_turn, "may_begin_round", lambda *_: False))
            stack.enter_context(patch.object(without_turn, "take_reply", lambda *_: None))
        if seed % 2:
            stack.enter_context(patch.object(ShardedGroups, "_replica_type", own_replica_type))
        story = Story(3, 1)
        for fault in random.sample(faults, len(faults)):
            name, requests = random.choice(story.initial_voters), ["read", "read", "read_here", "write"]
            for action in fault, "recover":
                getattr(story, action)(name)
                for _ in range(random.choice(lengths)):
                    if random.random() < request_share:
                        getattr(story, random.choice(requests))(random.choice(story.initial_voters))
                    story.run()
                    story.pass_time(25)
                    seen.append((story.now_ms, action, name, story.observe()))
    return seen


@pytest.mark.parametrize("seed", [0, 1, *long(*range(2, 20))])
def test_cluster_that_skips_turns_behaves_like_one_that_takes_them(seed):
    for skipping, taking in zip(history(seed, skips_turns=True), history(seed, skips_turns=False), strict=True):
        assert skipping == taking


def test_calm_followers_acknowledge_a_flush_without_collect(monkeypatch):
    story = Story(3, 1)
    story.rest()
    collect, collects = Replica.collect, Counter()
    monkeypatch.setattr(
        Replica, "collect", lambda replica, out: collects.update([replica.node]) or collect(replica, out)
    )

    story.put(b"key", b"value")

    followers = story.cores.keys() - {leader := story.leader(SHARD)}
    assert [collects[each] for each in followers] == [1, 1], "only for the append"
    assert {each.match for each in internal.followers(story.raft(leader)).values()} == {
        story.raft(leader).log.last_index
    }


def test_leader_with_a_full_disk_looks_for_a_successor_equally_often():
    skipping, taking = (history(0, ["fill_disks"], [200], 0, skips_turns=each) for each in (True, False))

    assert skipping == taking
