"""The clients of a simulated sharded cluster: how they find a shard, and which keys they ask for."""

from itertools import count
from random import Random
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from aegis_replication._base.ids import CATALOG_GROUP, GroupId, NodeId
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import decode_routes
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.simulation.workload import Ask, Client, KeyValueWorkload, Pending
from aegis_replication.state_machine.commands import Get, GetMany

_ROUTES_REQUEST_NUMBER: Final = 0
"""The number of each request for routes. Other requests are numbered from 1."""


class RoutingClient(Client):
    """A client that asks only the nodes which ROUTES, MOVED or a hint to the leader have named for a shard."""

    def __init__(self, index: int, **options: Any) -> None:
        super().__init__(index, **options)
        self.map: ShardMap | None = None  # of the newest routes
        self._shards: dict[GroupId, Shard] = {}
        self._heirs: dict[GroupId, GroupId] = {}
        self._routes_revision = 0  # of the newest routes
        self._next_refresh_ms = 0.0  # when routes may be asked for again

    def _draw_node(self, group: GroupId) -> NodeId:
        """Return one of the shard's voters, or any node if none is known. Asks for newer routes now and then."""
        if self.clock.now_ms >= self._next_refresh_ms:
            self._request_routes()
        group = self._heirs.get(group, group)
        voters = self._shards[group].voters if group in self._shards else ()
        return self._random.choice([node for node in voters if node in self.nodes] or self.nodes)

    def _request_routes(self) -> None:
        """Ask any node for its routes."""
        self._next_refresh_ms = self.clock.now_ms + 4.0 * self.timeout_ms
        packet = wire.encode_request(wire.ROUTES, CATALOG_GROUP, _ROUTES_REQUEST_NUMBER, b"")
        self.send(self.site, self._random.choice(self.nodes), packet)

    def _encode_request(self, kind: int, group: GroupId, number: int, body: bytes) -> bytes:
        """Return the packet of a request. It names the generation for which it was made, or 0 for a shard's heir."""
        generation = 0 if group in self._heirs else self.pending[number].asked.generation
        group = self._heirs.get(group, group)
        return wire.encode_request(kind, group, number, wire.GENERATION.pack(generation) + body)

    def receive(self, packet: bytes) -> None:
        """Take a node's reply, and what it says about the places of shards."""
        number, status, body = wire.decode_reply(packet[4:])
        if (waiting := self.pending.get(number)) and waiting.asked.is_query and waiting.asked.group in self._heirs:
            status = wire.OUTDATED if status == wire.MOVED else status  # an heir answers only commands
        if status == wire.MOVED:
            self._shards.update({shard.id: shard for shard in msgspec.msgpack.decode(body, type=list[Shard])})
        elif status == wire.OUTDATED and number in self.pending:
            self._on_shard_split(self.pending[number])
        elif (number, status) == (_ROUTES_REQUEST_NUMBER, wire.OK):
            routes = decode_routes(body)
            if routes.revision >= self._routes_revision:
                self._routes_revision, self._shards = routes.revision, {shard.id: shard for shard in routes.shards}
                self.map, self._heirs = ShardMap(routes.strategy, routes.shards), routes.heirs
        super().receive(packet)

    def _on_shard_split(self, waiting: Pending) -> None:
        """End a request whose shard has split or merged. In a session, the answer speaks for all its attempts."""
        waiting.open_attempts -= 1
        if waiting.session is not None and waiting.asked.actions:
            waiting.open_attempts = 0
            self.on_answer(self, waiting, ("failure", wire.OUTDATED))
        self._request_routes()
        self._give_up(waiting)
        if waiting.asked.body is None:  # a frozen donor opens no session, so the requests that wait for it end too
            if self.sessions.get(waiting.asked.group) is waiting.session:
                del self.sessions[waiting.asked.group]
            for unsent in [each for each in self.pending.values() if each.session is waiting.session]:
                self._give_up(unsent)

    def _history_key(self, group: GroupId, key: bytes) -> str:
        """Return the key itself: its history goes on in another shard after a split or merge."""
        return key.decode()


class ShardWorkload:
    """Draws the requests of a KeyValueWorkload for each shard in the map of the client that asks."""

    def __init__(self, shards: ShardMap, skew: float) -> None:
        self._initial_shard_map = shards
        self._skew = skew  # part of the requests that go to the first key's shard in any case
        self._workload = KeyValueWorkload([], key_count=2 if len(shards) > 1 else 10)
        self.keys = [key_in(shards, shard.id, name + b"/") for shard in shards for name in self._workload.keys]

    def choose(self, client: Client, random: Random) -> Ask:
        """Return the next request of `client`."""
        shards, part = getattr(client, "map", None) or self._initial_shard_map, self._workload
        shard = shards.shard_for_key(self.keys[0] if random.random() < self._skew else random.choice(self.keys))
        part.groups, part.keys = [shard.id], [key for key in self.keys if shards.shard_for_key(key) is shard]
        return replace(part.choose(client, random), generation=shard.generation)

    def choose_hot(self, client: Client, random: Random) -> Ask:
        """Return a read of one of many absent keys of the first shard, which a split can divide evenly."""
        shards, initial = getattr(client, "map", None) or self._initial_shard_map, self._initial_shard_map
        key = key_in(initial, initial.shards[0].id, b"hot/%d/" % random.randrange(32))
        shard = shards.shard_for_key(key)
        return Ask(shard.id, Get(key), ((key, ("get",)),), True, generation=shard.generation)

    def learn(self, asked: Ask, result: Any) -> None:
        """Remember the values that an answer shows."""
        self._workload.learn(asked, result)

    def read_all(self, shards: ShardMap) -> list[Ask]:
        """Return a read of all keys of each of `shards`."""
        held = {shard: tuple(key for key in self.keys if shards.shard_for_key(key) is shard) for shard in shards}
        return [
            Ask(shard.id, GetMany(keys), tuple((key, ("get",)) for key in keys), True, generation=shard.generation)
            for shard, keys in held.items()
        ]


def key_in(shards: ShardMap, shard: GroupId, prefix: bytes) -> bytes:
    """Return the first key of this prefix and a number that belongs to `shard`."""
    return next(key for number in count() if shards.shard_for_key(key := prefix + b"%d" % number).id == shard)
