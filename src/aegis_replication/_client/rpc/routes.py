"""A client's routing table: the shard map, if the cluster has one, and the node addresses."""

import asyncio
from functools import partial
from math import inf
from random import Random
from typing import Any, Final

from aegis_replication._base.ids import CATALOG_GROUP, GroupId, NodeId
from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.rpc.calls import Call, Declined, Sender, why_leaderless
from aegis_replication._client.rpc.exchange import ASK_SECONDS, Exchange
from aegis_replication._client.rpc.link import Link
from aegis_replication._client.rpc.timeouts import LeaderTimeout, backoff_seconds
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import Routes, decode_routes
from aegis_replication.errors import AegisError, ProtocolError, Refused, Unavailable
from aegis_replication.shard.map import ShardMap
from aegis_replication.transport.addresses import is_unreachable

NEXT_NODE_SECONDS: Final = 0.1  # delay before the request for routes also goes to the next node


class RouteTable(Sender):
    """Fetches the shard map from any node, for all calls of a client at once.

    It is the `Sender` of the calls that wait for the map. They are never sent, and time out like any other.
    """

    last_error: str = "no node has answered yet"

    def __init__(self, exchange: Exchange, random: Random) -> None:
        self._exchange, self._random = exchange, random
        self.map: ShardMap | None = None  # None: not fetched yet, or the cluster has no shards
        self._revision = 0
        self._heirs: dict[GroupId, GroupId] = {}
        self._addresses: dict[NodeId, str] = {}
        self._waiting: list[Call] = []
        self._fetching: asyncio.Task[None] | None = None
        self._fetched_at = -inf
        self._is_status_due = True  # a node's status has the cluster's default level, which a restart may change
        self.leader_timeout = LeaderTimeout()
        exchange.senders[self] = None

    async def fetch(self, request: Any, timeout: float) -> float:
        """Fetch the shard map, and return the seconds that remain of `timeout`.

        Raises Unavailable, naming the call `request`, on timeout; Refused or ProtocolError if all nodes refuse.
        """
        call = self._exchange.new_call(self, wire.ROUTES, request, b"", timeout)
        self._waiting.append(call)
        self.refresh(0.0)
        await call.future
        return seconds_until(call.deadline)

    def refresh(self, age_seconds: float) -> None:
        """Fetch the map in the background, unless that is under way or was tried in the last `age_seconds`."""
        loop = self._exchange.loop
        is_idle = self._fetching is None or self._fetching.done()
        if is_idle and loop.time() >= self._fetched_at + age_seconds and not self._exchange.is_closed:
            self._fetching = self._exchange.spawn(self._fetch_for_all())

    def heir(self, shard: GroupId) -> GroupId | None:
        """Return the shard that has the sessions of `shard`: itself unless it has merged; None if that is forgotten."""
        for _ in range(len(self._heirs) + 1):
            if self.map is None or self.map.get(shard):
                return shard
            shard = self._heirs.get(shard, shard)
        return None

    def voter_addresses(self, shard: GroupId) -> list[str]:
        """Return the known addresses of the shard's voters, preferring connected ones to advertised ones."""
        addresses = self._addresses | self._exchange.links.addresses()
        found = self.map.get(shard) if self.map else None
        return [addresses[node] for node in found.voters if node in addresses] if found else []

    def all_addresses(self) -> list[str]:
        """Return all known node addresses, including those beyond the limit of endpoints."""
        return [*dict.fromkeys([*self._addresses.values(), *self._exchange.endpoints])]

    # --- fetching ---

    async def _fetch_for_all(self) -> None:
        """Fetch the routes, retrying with backoff while calls wait, and then complete those calls."""
        exchange, failures = self._exchange, 0
        while errors := await self._fetch_once():
            if all(isinstance(error, Refused | ProtocolError) for error in errors):
                for call in self._waiting:
                    exchange.fail(call, errors[0])
            self._waiting = [call for call in self._waiting if not call.future.done()]
            if not self._waiting:
                return
            failures += 1
            await asyncio.sleep(backoff_seconds(failures, self._random))
        waiting, self._waiting = self._waiting, []
        for call in waiting:
            exchange.end(call)
            if not call.future.done():
                call.future.set_result(b"")

    async def _fetch_once(self) -> list[AegisError]:
        """Find out whether the cluster is sharded, and fetch its map if so. Return the errors if no node answered."""
        exchange, links = self._exchange, self._exchange.links
        self._fetched_at = exchange.loop.time()
        errors = []
        if not (links.is_sharded or links.all()):  # a node closes its connections when it enables shards
            connect = partial(links.get, timeout=ASK_SECONDS)
            errors = await exchange.ask_any(connect, exchange.endpoints, on_error=self._record_errors)
        if not (errors or links.is_sharded) and links.identity.awaits_id:
            errors = await exchange.ask_any(self._require_data, exchange.endpoints, on_error=self._record_errors)
        if not links.is_sharded:
            return errors
        connected = set(links.addresses().values())
        addresses = sorted(exchange.endpoints, key=lambda address: (address not in connected, self._random.random()))
        return await exchange.ask_any(self._ask_routes, addresses, NEXT_NODE_SECONDS, self._record_errors)

    async def _require_data(self, address: str) -> None:
        """Raise Unavailable if the node at `address` is empty. It then knows only its flags, which may lack the shards.

        A client that believed it would take the first shard for the whole cluster.
        """
        _, report = await self._exchange.ask_status(address)
        if not (report.home.leader or report.home.last_index > 1 or self._exchange.links.is_sharded):
            raise Unavailable(f"{address} {why_leaderless(report)}")

    def _record_errors(self, errors: list[AegisError]) -> None:
        """Keep the errors of the current fetch for the calls that time out."""
        self.last_error = "; ".join(map(str, errors))

    async def _ask_routes(self, address: str) -> None:
        """Fetch the routes from the node at `address`. Raises Unavailable while that node knows no shards."""
        report = None
        if self._is_status_due:
            _, report = await self._exchange.ask_status(address)
        try:
            _, body = await self._exchange.ask_node(address, wire.ROUTES, CATALOG_GROUP, b"", "routes")
        except Declined:
            if report and not report.home.leader:
                raise Unavailable(f"{address} has no shards yet, and {why_leaderless(report)}") from None
            raise
        self._is_status_due = False
        self._adopt(decode_routes(body), address)

    def _adopt(self, routes: Routes, address: str) -> None:
        """Record the addresses in `routes`, and adopt their shard map unless a newer one is known."""
        found = ShardMap(routes.strategy, routes.shards)
        is_newer, is_older = self.map is None or _follows(found, self.map), _follows(self.map or found, found)
        if not (is_newer or is_older):
            why = (
                f"{address} has different shards than the cluster had at this client's first call: create a new client"
            )
            self._exchange.refuse(partial(Refused, why))
            return
        if is_newer and (not is_older or routes.revision >= self._revision):
            self.map, self._revision, self._heirs = found, routes.revision, routes.heirs
        reachable = {node: each for node, each in routes.addresses.items() if not is_unreachable(each)}
        current = {*routes.addresses, *(node for shard in self.map or () for node in shard.voters)}
        self._addresses = {node: each for node, each in self._addresses.items() if node in current} | reachable
        self._exchange.addresses.add(reachable)

    # --- as a Sender ---

    def on_lost(self, link: Link, reason: str) -> None:
        """Fetch a status with the next routes, because the node may restart with other settings."""
        self._is_status_due = True

    def stop(self) -> None:
        """Forget the waiting calls, which are about to fail."""
        self._waiting.clear()


def _follows(later: ShardMap, earlier: ShardMap) -> bool:
    """Whether `later` can result from `earlier`: each split or merge raises the generation of all its tokens."""
    return later.strategy == earlier.strategy and all(
        new.generation > old.generation or (new.id, new.tokens, new.generation) == (old.id, old.tokens, old.generation)
        for old in earlier
        for new in later.shards_within(old)
    )
