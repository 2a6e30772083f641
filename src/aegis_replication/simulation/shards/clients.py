"""The clients of a simulated sharded cluster: how they find a shard, and which keys they ask for."""

from itertools import count
from random import Random
from typing import Any, Final

import msgspec

from aegis_replication import wire
from aegis_replication.ids import CATALOG_GROUP, GroupId, NodeId
from aegis_replication.management import decode_routes
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.simulation.workload import Ask, Client, KeyValueWorkload
from aegis_replication.state_machine.commands import GetMany

_ROUTES_NUMBER: Final = 0
"""The number of each request for routes. Other requests are numbered from 1."""


class RoutingClient(Client):
    """A client that asks only the nodes which ROUTES, MOVED or a hint to the leader have named for a shard."""

    __slots__ = ("_refresh_ms", "_revision", "_shards")

    def __init__(self, index: int, **options: Any) -> None:
        super().__init__(index, **options)
        self._shards: dict[GroupId, Shard] = {}
        self._revision = 0  # of the newest routes
        self._refresh_ms = 0.0  # when routes may be asked for again

    def _draw_node(self, group: GroupId) -> NodeId:
        """Return one of the shard's voters, or any node if none is known. Asks for newer routes now and then."""
        if self.clock.now_ms >= self._refresh_ms:
            self._refresh_ms = self.clock.now_ms + 4.0 * self.timeout_ms
            packet = wire.encode_request(wire.ROUTES, CATALOG_GROUP, _ROUTES_NUMBER, b"")
            self.send(self.site, self._random.choice(self.nodes), packet)
        voters = self._shards[group].voters if group in self._shards else ()
        return self._random.choice([node for node in voters if node in self.nodes] or self.nodes)

    def _packet(self, kind: int, group: GroupId, number: int, body: bytes) -> bytes:
        """Return the packet of a request. For an unknown shard it names generation 0, which is answered with MOVED."""
        generation = self._shards[group].generation if group in self._shards else 0
        return wire.encode_request(kind, group, number, wire.GENERATION.pack(generation) + body)

    def receive(self, packet: bytes) -> None:
        """Take a node's reply, and what it says about the places of shards."""
        number, status, body = wire.decode_reply(packet[4:])
        if status == wire.MOVED:
            self._shards.update({shard.id: shard for shard in msgspec.msgpack.decode(body, type=list[Shard])})
        elif (number, status) == (_ROUTES_NUMBER, wire.OK):
            routes = decode_routes(body)
            if routes.revision >= self._revision:
                self._revision, self._shards = routes.revision, {shard.id: shard for shard in routes.shards}
        super().receive(packet)


class ShardWorkload:
    """Draws the requests of a KeyValueWorkload for each shard. A hash tag keeps its keys in that shard."""

    __slots__ = ("_parts", "_skew")

    def __init__(self, shards: ShardMap, skew: float) -> None:
        self._skew = skew  # part of the requests that go to the first shard in any case
        self._parts: dict[GroupId, KeyValueWorkload] = {}
        for shard in shards:
            tag = next(tag for number in count() if shards.shard_for_key(tag := b"{%d}" % number) is shard)
            part = self._parts[shard.id] = KeyValueWorkload([shard.id], key_count=2)
            part.keys = [key + tag for key in part.keys]

    def choose(self, client: Client, random: Random) -> Ask:
        """Return the next request of `client`."""
        parts = list(self._parts.values())
        return (parts[0] if random.random() < self._skew else random.choice(parts)).choose(client, random)

    def learn(self, asked: Ask, result: Any) -> None:
        """Remember the values that an answer shows."""
        self._parts[asked.group].learn(asked, result)

    def read_all(self) -> list[Ask]:
        """Return a read of all keys of each shard."""
        return [
            Ask(shard, GetMany(tuple(part.keys)), tuple((key, ("get",)) for key in part.keys), is_query=True)
            for shard, part in self._parts.items()
        ]
