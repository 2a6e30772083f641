"""A sharded cluster whose leaders and moves a test decides, with a real state machine and real sessions per shard."""

import asyncio
from collections import Counter
from itertools import count

import msgspec
from msgspec.structs import replace

from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import MemberList, MemberRow
from aegis_replication._core.protocol.management import Routes
from aegis_replication._core.protocol.wire import Request
from aegis_replication.shard import Shard, ShardMap
from aegis_replication.transport.client_connection import OnLost, OnReplies
from tests.support.fake_nodes import Answer, Connection, FakeCluster, FakeNode


class FakeShards(FakeCluster):
    """Nodes a, b and c with `shards` shards on each. `leader` is the catalog's; at first there is none."""

    def __init__(self, shards: int = 4) -> None:
        super().__init__()
        self.leader = None
        self.nodes = {name: ShardNode(self, name) for name in "abc"}
        starts = [b"", *((2**64 * n // shards).to_bytes(8, "big") for n in range(1, shards)), None]
        self.map = ShardMap(
            "hash", [Shard(n + 2, starts[n], starts[n + 1], 7, tuple("abcab"[n % 3 :][:3])) for n in range(shards)]
        )
        self.revision = 1  # 0: the nodes know no shards yet
        self.groups = {shard.id: FakeCluster(*shard.voters) for shard in self.map}  # machine, leader and term of each
        self.holders = {shard.id: shard.voters for shard in self.map}
        self.kinds: Counter[int] = Counter()  # of all requests
        self.answered_bytes = 0

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> Connection:
        connection = await super().dial(address, timeout=timeout, on_replies=on_replies, on_lost=on_lost)
        connection.hello = replace(connection.hello, is_sharded=True)
        return connection

    def key_in(self, shard: int) -> bytes:
        return next(key for n in count() if self.map.shard_for_key(key := b"k%d" % n).id == shard)

    def want(self, shard: int, voters: str) -> None:
        """Name other voters in the catalog; new nodes join."""
        for name in voters:
            self.nodes.setdefault(name, ShardNode(self, name))
        self.map = self.map.with_newer([replace(self.map[shard], voters=tuple(voters))])
        self.revision += 1

    def move(self, shard: int, voters: str) -> None:
        """Move a shard at once; the first of `voters` leads."""
        self.want(shard, voters)
        self.holders[shard] = tuple(voters)
        self.groups[shard].lead(voters[0])

    def later(self, seconds: float, *call: object) -> None:
        asyncio.get_running_loop().call_later(seconds, *call)


class ShardNode(FakeNode):
    """One node of a FakeShards."""

    cluster: FakeShards

    def status(self) -> dict[str, object]:
        status = super().status()
        return status | {"groups": {"0": status["groups"]["1"]}}

    def on_request(self, connection: Connection, request: Request) -> None:
        cluster = self.cluster
        cluster.kinds[request.kind] += 1
        if request.kind in (wire.PING, wire.STATUS, wire.MANAGE):
            super().on_request(connection, request)
        elif not self.is_deaf and (answer := self._answer(connection, request)) is not None:
            cluster.answered_bytes += len(msgspec.msgpack.encode(answer[1]))
            connection.answer(request, answer)

    def _answer(self, connection: Connection, request: Request) -> Answer:
        cluster = self.cluster
        if request.kind == wire.ROUTES:
            routes = Routes(cluster.revision, "hash", list(cluster.map), {name: name for name in cluster.nodes})
            return (wire.OK, routes) if cluster.revision else (wire.OVERLOADED, "knows no shards yet")
        shard, group, holders = (
            cluster.map[request.group],
            cluster.groups[request.group],
            cluster.holders[request.group],
        )
        is_current = request.kind == wire.ADMIN or request.body.startswith(wire.GENERATION.pack(shard.generation))
        if self.name not in holders or not is_current:
            return wire.MOVED, [shard]
        if group.leader != self.name and request.kind != wire.READ:
            return wire.NOT_LEADER, (group.leader, group.leader)
        if request.kind == wire.ADMIN:
            rows = tuple(MemberRow(node, "voter", False, 9, 0, True, 1.0, None, 1, node, node, "") for node in holders)
            return wire.OK, MemberList(shard.id, self.name, group.term, 5, False, "", rows)
        request = request._replace(body=request.body[wire.GENERATION.size :])
        group.requests.append((self.name, request))
        return group.after(connection, request, group.apply(request))
