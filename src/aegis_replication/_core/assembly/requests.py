"""Requests to a node of a sharded cluster: each is checked against the shard map before a replica gets it."""

from typing import Final

from aegis_replication._base.ids import GroupId
from aegis_replication._core.engines.shards.own_replica import refuse_merge, require_fixed_shards
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import ChooseCopy, Members, decode_admin
from aegis_replication._core.protocol.management import EnableShards, Routes, ShardingPlan, decode_management
from aegis_replication._core.protocol.replies import reply_invalid, reply_refused, reply_results, reply_with
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import Requested
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.catalog_machine import catalog_of
from aegis_replication._core.sharding.manager import Manager
from aegis_replication._core.sharding.placed import PlacedReplica
from aegis_replication._core.sharding.shard_machine import WAS_SPLIT
from aegis_replication.errors import ChangePending, ChangeRefused, InvalidArgument
from aegis_replication.shard.catalog import Catalog
from aegis_replication.shard.map import Shard, ShardMap

_GROUP_KINDS: Final = wire.routed_to("group")


class ShardRequests:
    """Answers requests for routes, and passes others on to the manager or to a replica."""

    def __init__(self, home: Replica, manager: Manager, *, is_own: bool = False, can_split: bool = False) -> None:
        self._home, self._manager, self._is_own, self._can_split = home, manager, is_own, can_split
        self._map: ShardMap | None = None
        self._catalog = Catalog()
        self._shards: dict[GroupId, Shard] = {}

    def set_catalog(self, catalog: Catalog) -> None:
        """Route by this catalog from now on."""
        self._map, self._catalog = ShardMap(catalog.sharding.strategy, catalog.shards), catalog
        self._shards = {shard.id: shard for shard in self._map}

    def on_cluster_request(self, event: Requested, effects: Effects) -> None:
        """Take a request that is about the cluster, not about one shard."""
        caller, home = (event.connection, event.number), self._home
        try:
            if event.kind == wire.ROUTES:
                self._answer_routes(event, effects)
            elif event.kind == wire.MANAGE:
                asked = decode_management(event.body)
                if self._is_own and self._can_split:
                    refuse_merge(asked)
                elif self._is_own:
                    require_fixed_shards(asked)
                self._manager.on_request(asked, caller, effects)
            elif event.kind != wire.ADMIN or not home.raft.is_leader:
                home.on_request(event, effects)
            elif isinstance(request := decode_admin(event.body), EnableShards):
                if not (catalog := catalog_of(home.machine)).revision:
                    raise ChangePending("the cluster is still creating its shards: try again shortly")
                plan = ShardingPlan(catalog.sharding, home.raft.configuration.voters, was_sharded=True)
                reply_results([caller], [plan], effects.replies)
            else:
                self._manager.check_member_change(request)
                home.on_request(event, effects)
        except InvalidArgument as error:
            effects.replies.append(reply_invalid(caller, error))
        except (ChangePending, ChangeRefused) as error:
            effects.replies.append(reply_refused(caller, error))

    def _answer_routes(self, event: Requested, effects: Effects) -> None:
        """Answer with the shard map and the addresses of the nodes."""
        caller, home = (event.connection, event.number), self._home
        if self._map is None:
            what = f"node {home.node} has not received the shard map yet: try again, or use another node"
            effects.replies.append(reply_with(caller, wire.OVERLOADED, what))
            return
        own = home.raft.peer_infos[home.node].client_address
        addresses = home.addresses | ({home.node: own} if own else {})
        routes = Routes(self._catalog.revision, self._map.strategy, list(self._map), addresses, self._catalog.heirs)
        reply_results([caller], [routes], effects.replies)

    def on_shard_request(self, event: Requested, replica: Replica | None, effects: Effects) -> None:
        """Give a request to `replica`. If there is none, answer MOVED, or OUTDATED for a read of a merged shard."""
        caller, body, shard = (event.connection, event.number), event.body, self._shards.get(event.group)
        try:
            if shard is None and event.kind == wire.READ and self._catalog.has_merged(event.group):
                effects.replies.append(reply_with(caller, *WAS_SPLIT))
            elif shard is None or not isinstance(replica, PlacedReplica):
                effects.replies.append(reply_with(caller, wire.MOVED, [shard] if shard else []))
            elif event.kind in _GROUP_KINDS:
                if event.kind == wire.ADMIN and not isinstance(decode_admin(body), Members | ChooseCopy):
                    raise InvalidArgument(
                        f"the placement of shard {shard.id} is managed by the catalog: use `aegis shard move`"
                    )
                replica.on_request(event, effects)
            else:
                replica.on_routed(event, effects)
        except InvalidArgument as error:
            effects.replies.append(reply_invalid(caller, error))
