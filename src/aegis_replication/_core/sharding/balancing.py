"""Balancing by load and size, as a pure function from shards and their usage to moves.

Each move lowers the sum of the squares of the nodes' loads and sizes by more than a margin. A steady workload therefore
reaches a steady placement, and noise below the margin moves nothing.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication.shard.catalog import Catalog
from aegis_replication.shard.map import Shard
from aegis_replication.shard.planning import HOLDING, Move, NodeState, crowding

FOLLOWER_SHARE: Final = 0.4
"""The work of a follower for a request, as a share of the leader's."""

_LOAD_PRIORITY: Final = 4.0
"""How much more an uneven load counts than an uneven size, if the nodes are busy."""

_LEADER_MARGIN: Final = 0.1
_COPY_MARGIN: Final = 0.2
"""By how much two nodes must differ beyond the amount that moves, as a share of the average node."""


class Usage(NamedTuple):
    """The use of one shard."""

    load: float = 0.0  # requests per second
    data_bytes: float = 0.0  # of keys and values


def balance_usage(
    catalog: Catalog, usage: Mapping[GroupId, Usage], states: Mapping[NodeId, NodeState], avoid: Collection[NodeId]
) -> list[Move]:
    """Return the next moves, at most one per shard: first changes of leaders, which copy nothing, then of replicas.

    Shards that are moving, splitting or merging stay where they are. Nodes in `avoid` receive nothing.
    """
    receivers = {each.merge.into for each in catalog.placements.values() if each.merge}
    idle = [each.shard for each in catalog.placements.values() if each.is_settled and not (each.split or each.merge)]
    movable = [shard for shard in idle if shard.id not in receivers]
    balance = _Balance(catalog, usage, states, avoid)
    movable.sort(key=lambda shard: balance.shares[shard.id], reverse=True)
    leaders = {shard.id: move for shard in movable if (move := balance.move_leader(shard))}
    copies = [move for shard in movable if shard.id not in leaders and (move := balance.move_replica(shard))]
    return [*leaders.values(), *copies]


class _Balance:
    """The load and size of each node after the moves so far, in units of the average node."""

    def __init__(
        self,
        catalog: Catalog,
        usage: Mapping[GroupId, Usage],
        states: Mapping[NodeId, NodeState],
        avoid: Collection[NodeId],
    ) -> None:
        sharding, holding = catalog.sharding, [node for node, state in states.items() if state in HOLDING]
        self._sites = {node: row.site for node, row in catalog.nodes.items()}
        self._targets = [node for node in holding if node not in avoid]
        self._may_lead = {node for node in self._targets if states[node] == "up"}
        # An idle or empty shard counts a little, so that such shards are spread evenly too.
        loads = {each: usage.get(each, Usage()).load + sharding.busy_requests / 100 for each in catalog.placements}
        sizes = {each: usage.get(each, Usage()).data_bytes + sharding.large_bytes / 4 for each in catalog.placements}
        factor = min(sharding.replication_factor, len(holding))
        mean_load = sum(loads.values()) * (1 + FOLLOWER_SHARE * (factor - 1)) / len(holding)
        mean_size = sum(sizes.values()) * factor / len(holding)
        self._priority = _LOAD_PRIORITY * min(mean_load / sharding.busy_requests, 1.0)
        self.shares = {shard: (loads[shard] / mean_load, sizes[shard] / mean_size) for shard in loads}
        self._loads, self._sizes = dict.fromkeys(catalog.nodes, 0.0), dict.fromkeys(catalog.nodes, 0.0)
        for shard in catalog.shards:
            for node, load, size in self._replicas(shard):
                self._loads[node] += load
                self._sizes[node] += size

    def _replicas(self, shard: Shard) -> Iterator[tuple[NodeId, float, float]]:
        """Yield each voter of a shard, with the load and the size of its replica."""
        load, size = self.shares[shard.id]
        for index, node in enumerate(shard.voters):
            yield node, load * FOLLOWER_SHARE if index else load, size

    def move_leader(self, shard: Shard) -> Move | None:
        """Make the least busy follower the leader if that evens the load."""
        able = [node for node in shard.voters[1:] if node in self._may_lead]
        if not able:
            return None
        old, new = shard.voters[0], min(able, key=self._loads.__getitem__)
        load = self.shares[shard.id][0] * (1 - FOLLOWER_SHARE)
        if self._loads[old] - self._loads[new] <= load + _LEADER_MARGIN:
            return None
        self._shift(old, new, load, 0.0)
        return Move(shard.id, (new, *(node for node in shard.voters if node != new)), f"{old} is busier than {new}")

    def move_replica(self, shard: Shard) -> Move | None:
        """Make the exchange of one replica that evens load and size most, without crowding a host or zone."""
        for _, old, new, load, size, is_for_load in sorted(self._exchanges(shard), reverse=True):
            voters = tuple(new if node == old else node for node in shard.voters)
            if crowding(voters, self._sites) <= crowding(shard.voters, self._sites):
                self._shift(old, new, load, size)
                return Move(shard.id, voters, f"{old} {'is busier' if is_for_load else 'holds more data'} than {new}")
        return None

    def _exchanges(self, shard: Shard) -> Iterator[tuple[float, NodeId, NodeId, float, float, bool]]:
        """Yield each useful exchange: its gain, both nodes, the replica's load and size, and if it is for load."""
        loads, sizes = self._loads, self._sizes
        for old, load, size in self._replicas(shard):
            load_left, size_left = loads[old] - load - _COPY_MARGIN, sizes[old] - size - _COPY_MARGIN
            weight = self._priority * load
            for new in self._targets:
                by_load, by_size = weight * (load_left - loads[new]), size * (size_left - sizes[new])
                is_useful = by_load + by_size > 0 and new not in shard.voters
                if is_useful and (old != shard.voters[0] or new in self._may_lead):
                    yield by_load + by_size, old, new, load, size, by_load > by_size

    def _shift(self, old: NodeId, new: NodeId, load: float, size: float) -> None:
        """Record that load and size move from one node to another."""
        for totals, amount in ((self._loads, load), (self._sizes, size)):
            totals[old] -= amount
            totals[new] += amount
