"""The cores of a sharded cluster, with instant networks and disks whose messages and answers a test can hold back."""

from collections import Counter
from functools import partial
from itertools import count
from random import Random

import msgspec

from aegis_replication._core.assembly.options import ShardOptions
from aegis_replication._core.assembly.sharded_groups import ShardedGroups
from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.messages import HeartbeatReplies, Heartbeats
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import encode_admin
from aegis_replication._core.protocol.management import MergeShard, MoveReplica, SplitShard, encode_management
from aegis_replication._core.replica.effects import DropSnapshots, EndTransfer, FreeMemory, ReadChunk, StoreChunk
from aegis_replication._core.replica.events import (
    PeerConnected,
    PeerDisconnected,
    Persisted,
    Received,
    Requested,
    SnapshotSaved,
    SnapshotsDropped,
    Ticked,
)
from aegis_replication._core.sharding.catalog_machine import catalog_machine, catalog_of
from aegis_replication._server.node.startup import NodeOptions, group_spec
from aegis_replication.log import FORMAT_HIGHEST
from aegis_replication.shard import ShardMap, Site
from aegis_replication.shard.catalog import Sharding
from aegis_replication.state_machine import commands
from aegis_replication.storage.base import Identity
from aegis_replication.storage.memory import MemoryStorage
from tests.support.snapshot_chunks import read_chunk, store_chunk

STEP_MS = 25
SHARD = 2  # the first one: it begins on n1, n2 and n3, and n1 should lead it


class ShardedGroupLab:
    """A cluster that has bootstrapped its shards and is idle."""

    def __init__(self, nodes=3, shards=1, *, sites=None, format_highest=FORMAT_HIGHEST, **settings):
        self.format_highest = format_highest
        self.now_ms = 1000.0
        self.initial_voters = [f"n{number}" for number in range(1, nodes + 1)]
        self.sharding = Sharding(shard_count=shards, **settings)
        self.sites = sites or {}
        self.disks, self.cores, self.replies = {}, {}, {}
        self.drops = lambda source, target, group, message: False
        self.holds = lambda name, answer: False  # which answers of disks go to `held`
        self.held = []
        self.writes = []  # (node, write)
        self.sent = []  # (source, target, group, message)
        self.changes = []  # what the nodes would log
        self._links = set()
        self._numbers = count(1)
        for name in self.initial_voters:
            self.start(name, is_new=True, joins=False)
        self.rest()

    # --- nodes ---

    def start(self, name, *, is_new=False, joins=True, **raft):
        if is_new:
            self.disks[name] = MemoryStorage(Identity("aegis", name, next(self._numbers), joins=joins))
        disk = self.disks[name]
        peer_info = PeerInfo(
            disk.identity.incarnation,
            is_sharded=True,
            client_address=name,
            format_highest=self.format_highest,
        )
        options = NodeOptions(config=RaftConfig(name, self.initial_voters, **raft), peer_info=peer_info)
        found = disk.recover()
        self.cores[name] = ShardedGroups(
            node=name,
            specs={
                group: group_spec(
                    options, disk, group, shard_machine() if group else catalog_machine(), found.get(group)
                )
                for group in {0, *found}
            },
            options=ShardOptions(self.sharding, self.sites.get(name, Site())),
            random=Random(f"{name} {self.now_ms}"),
            now_ms=self.now_ms,
        )

    def kill(self, *names):
        for name in names:
            del self.cores[name]
            self.disks[name].close()
        self._connect()

    def join(self, name, *, voter=True):
        self.start(name, is_new=True)
        assert self.admin(AddLearner(name, "", self.disks[name].identity.incarnation, promote=voter))[0] == wire.OK

    def leader(self, group=0):
        rafts = [each.replicas[group].raft for each in self.cores.values() if group in each.replicas]
        return max([(raft.term, raft.node) for raft in rafts if raft.is_leader], default=(0, None))[1]

    def raft(self, name, group=SHARD):
        return self.cores[name].replicas[group].raft

    def holders(self, group=SHARD):
        return sorted(name for name, core in self.cores.items() if group in core.replicas)

    def replica_counts(self):
        return [len(self.cores[name].replicas) - 1 for name in sorted(self.cores)]

    def leader_counts(self):
        return Counter(self.leader(shard) for shard in self.catalog.placements)

    @property
    def catalog(self):
        return max((catalog_of(each.home.machine) for each in self.cores.values()), key=lambda each: each.revision)

    @property
    def overview(self):
        return self.leader() and self.cores[self.leader()].manager.overview()

    # --- requests ---

    def send(self, name, kind, group, body):
        number = next(self._numbers)
        self.cores[name].handle(Requested(1, number, kind, group, body))
        return number

    def ask(self, name, kind, group, body):
        """Return the status and body of the reply."""
        number = self.send(name, kind, group, body)
        self.run()
        self.until(lambda: number in self.replies)
        return self.replies[number]

    def ask_leader(self, kind, group, body):
        for _ in range(100):
            self.until(lambda: self.leader(group))
            status, detail = self.ask(self.leader(group), kind, group, body)
            if status != wire.NOT_LEADER and not (status == wire.CHANGE_REFUSED and detail[0] == "ChangePending"):
                break
            self.pass_time(100)
        return status, detail

    def admin(self, request):
        return self.ask_leader(wire.ADMIN, 0, encode_admin(request))

    def manage(self, request):
        return self.ask_leader(wire.MANAGE, 0, encode_management(request))

    def move(self, source, target):
        status, detail = self.manage(MoveReplica(SHARD, source, target))
        assert status == wire.OK, detail
        self.until(lambda: self.catalog.placements[SHARD].is_settled)
        self.pass_time(100)

    def split(self, key):
        status, detail = self.manage(SplitShard(self.shard_of(key), self.generation_of(key), key))
        assert status == wire.OK, detail
        self.until(lambda: not any(each.split or each.parent for each in self.catalog.placements.values()))
        self.pass_time(100)

    def merge(self, donor, receiver):
        status, detail = self.manage(MergeShard(donor, receiver))
        assert status == wire.OK, detail
        self.until(lambda: donor not in self.catalog.placements)
        self.pass_time(100)

    def generation_of(self, key):
        return self.catalog.placements[self.shard_of(key)].shard.generation

    def shard_of(self, key):
        return ShardMap(self.sharding.strategy, self.catalog.shards).shard_for_key(key).id

    def put(self, key, value):
        body = put_body(key, value, self.generation_of(key))
        status, version = self.ask_leader(wire.COMMAND, self.shard_of(key), body)
        assert status == wire.OK
        return version

    def get(self, key):
        body = wire.GENERATION.pack(self.generation_of(key)) + commands.encode_query(commands.Get(key))
        return self.ask_leader(wire.QUERY, self.shard_of(key), body)[1][0]

    # --- time ---

    def rest(self):
        self.pass_time(400)
        self.until(lambda: (overview := self.overview) and overview.is_at_rest, every_ms=200)
        self.pass_time(100)

    def until(self, is_done, every_ms=STEP_MS):
        until_ms = self.now_ms + 30_000
        while not is_done():
            assert self.now_ms < until_ms, f"not after 30 s: {self.overview}"
            self.pass_time(every_ms)

    def pass_time(self, ms, step_ms=STEP_MS):
        for _ in range(ms // step_ms):
            self.now_ms += step_ms
            for core in self.cores.values():
                core.handle(Ticked(self.now_ms, int(self.now_ms)))
            self._connect()
            self.run()

    def _connect(self):
        told = {name: core.peer_info for name, core in self.cores.items()}
        taken = {(a, b) for a in told for b in told if a != b and not self.cores[a].peer_refusal(b, told[b])}
        links = {(a, b) for a, b in taken if (b, a) in taken}
        for name, peer in sorted(links ^ self._links):
            if name in self.cores:
                is_up = (name, peer) in links
                self.cores[name].handle(PeerConnected(peer, told[peer]) if is_up else PeerDisconnected(peer))
        self._links = links

    def run(self):
        for _ in range(1000):
            is_busy = False
            for name, core in self.cores.items():
                if effects := core.take_effects():
                    core.release_leased(effects, self.now_ms)
                    self._carry_out(name, effects)
                is_busy = is_busy or bool(effects) or core.has_more
            if not is_busy:
                return
        raise AssertionError("the nodes never come to rest")

    def _carry_out(self, name, effects):
        disk = self.disks[name]
        self.changes += effects.changes
        for _, packet in effects.replies:
            number, status, body = wire.decode_reply(packet[4:])
            self.replies[number] = status, msgspec.msgpack.decode(body)
        for target, group, message in effects.messages:
            self.sent.append((name, target, group, message))
            if (name, target) in self._links and (left := self._not_dropped(name, target, group, message)) is not None:
                self.cores[target].handle(Received(name, group, left))
        for write in effects.writes:
            disk.write([write], durable=True)
            self.writes.append((name, write))
            self._answer(name, Persisted(write.group, write.number))
        for request in effects.snapshot_requests:
            if isinstance(request, DropSnapshots):
                disk.snapshots.drop(request.group)
                self._answer(name, SnapshotsDropped(request.group))
            elif isinstance(request, FreeMemory):
                list(request.steps)
            elif isinstance(request, EndTransfer):
                pass  # no file is held
            elif self.holds(name, request):
                self.held.append(request)
            elif isinstance(request, ReadChunk):
                self._answer(name, read_chunk(disk.snapshots, request))
            elif isinstance(request, StoreChunk):
                self._answer(name, store_chunk(disk.snapshots, request))
            else:
                writer = disk.snapshots.create(request.group, request.meta)
                for piece in request.pieces:
                    writer.write(piece)
                self._answer(name, SnapshotSaved(request.group, request.meta, writer.finish()))

    def _not_dropped(self, source, target, group, message):
        """Return what `drops` leaves of a message, or None. It judges each item of a coalesced message."""
        drops = partial(self.drops, source, target)
        if type(message) is Heartbeats:
            items = [each for each in message.items if not drops(each.group, each.as_append())]
        elif type(message) is HeartbeatReplies:
            items = [each for each in message.items if not drops(*each)]
        else:
            return None if drops(group, message) else message
        return type(message)(items) if items else None

    def _answer(self, name, answer):
        if self.holds(name, answer):
            self.held.append(answer)
        else:
            self.cores[name].handle(answer)

    def cut(self, name, group):
        """Drop all messages of one group from and to a node."""
        self.drops = lambda source, target, of, message: of == group and name in (source, target)

    def heal(self):
        self.drops = lambda *message: False


def put_body(key, value, generation=1):
    return wire.GENERATION.pack(generation) + commands.encode_command(b"", 1, 1, commands.Put(key, value))
