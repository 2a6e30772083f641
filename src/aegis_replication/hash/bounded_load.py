"""Consistent hashing with bounded loads (Mirrokni, Thorup and Zadimoghaddam 2018)."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil
from sys import getsizeof
from typing import Any

import msgspec

from aegis_replication.errors import InvalidCount
from aegis_replication.hash.base import PlacementBase, Snapshot
from aegis_replication.hash.checks import checked_count, finite_number
from aegis_replication.hash.functions import (
    DEFAULT_HASH_FUNCTION,
    POSITION_BITS,
    POSITION_COUNT,
    HashFunction,
    Key,
)
from aegis_replication.hash.model import Node, Nodes
from aegis_replication.hash.ring import VNODES_MAX, HashRing, check_point_name, point_count, point_positions

PARTITIONS_DEFAULT = 271
PARTITIONS_MAX = 1 << 20
LOAD_FACTOR_DEFAULT = 1.25
VNODES_DEFAULT = 150


class BoundedView(msgspec.Struct, frozen=True):
    """The lookup tables of a BoundedLoad placement."""

    owners: list[str]  # the node of each partition
    ring: HashRing  # defines the failover order, and the assignment as far as the caps allow


class BoundedLoad(PlacementBase[BoundedView]):
    """A fixed number of partitions on a ring, with at most ceil(load_factor * fair share) of them on each node.

    A change moves only the partitions of a removed node, those that the ring assigns to a new node, and those above a
    lowered cap. The placement and its encoding therefore depend on the order of changes. The cap applies to primaries;
    other replicas follow the ring.
    """

    __slots__ = ("_partitions", "_load_factor", "_vnodes", "_points")

    algorithm = "bounded_load"
    _hash_bits_min = 63
    accepts_weights = True

    def __init__(
        self,
        partitions: int = PARTITIONS_DEFAULT,
        load_factor: float = LOAD_FACTOR_DEFAULT,
        *,
        vnodes: int = VNODES_DEFAULT,
        nodes: Nodes = (),
        hash_function: str | HashFunction = DEFAULT_HASH_FUNCTION,
    ) -> None:
        self._partitions = checked_count("partitions", partitions, 1, PARTITIONS_MAX)
        self._vnodes = checked_count("vnodes", vnodes, 1, VNODES_MAX)
        factor = finite_number(load_factor)
        if factor is None:
            raise InvalidCount(f"load_factor = {load_factor!r}: give a number of at least 1.0, such as 1.25")
        if factor < 1.0:
            raise InvalidCount(f"load_factor = {load_factor}: below 1.0 the nodes can't hold all partitions; try 1.25")
        self._load_factor = factor
        # Each node's sorted ring positions as of the last change. Shared by copies, so replaced and never mutated.
        self._points: dict[str, list[int]] = {}
        super().__init__(nodes, hash_function, empty_history=())

    @property
    def partition_count(self) -> int:
        """The number of partitions."""
        return self._partitions

    @property
    def load_factor(self) -> float:
        """The ratio of a node's cap to its fair share, before rounding up."""
        return self._load_factor

    def partition_of(self, key: Key) -> int:
        """Return the key's partition in [0, partition_count), regardless of membership. Raises InvalidKey."""
        return self.key_position(key) * self._partitions >> POSITION_BITS

    def partition_owner(self, partition: int) -> str:
        """Return the primary node of a partition. Raises EmptyPlacement or InvalidCount."""
        return self._view().owners[checked_count("partition", partition, 0, self._partitions - 1)]

    def load(self) -> dict[str, int]:
        """Return the number of partitions on each node."""
        return _node_loads(self._snapshot.nodes, self._snapshot.history)

    def caps(self) -> dict[str, int]:
        """Return the maximum number of partitions for each node."""
        return self._node_capacities(self._snapshot.nodes)

    def _node_capacities(self, nodes: Mapping[str, Node]) -> dict[str, int]:
        total = sum(node.weight for node in nodes.values())
        return {
            node.id: ceil(self._load_factor * self._partitions * node.weight / total - 1e-9) for node in nodes.values()
        }

    def _build_view(self, snapshot: Snapshot[BoundedView]) -> BoundedView:
        return BoundedView(list(snapshot.history), self._ring_of(snapshot.nodes, snapshot.basis))

    def _node_at(self, view: BoundedView, position: int) -> str:
        return view.owners[position * self._partitions >> POSITION_BITS]

    def _failover_order(self, view: BoundedView, position: int) -> Iterator[str]:
        partition = position * self._partitions >> POSITION_BITS
        owner = view.owners[partition]
        yield owner
        yield from (id for id in self._preference_order(view.ring, partition) if id != owner)

    def _owner_boundaries(self, view: BoundedView) -> list[int]:
        return [-(-(each << POSITION_BITS) // self._partitions) - 1 for each in range(1, self._partitions + 1)]

    def _explain_steps(self, view: BoundedView, position: int) -> Iterator[str]:
        partition = position * self._partitions >> POSITION_BITS
        owner, wanted = view.owners[partition], next(self._preference_order(view.ring, partition))
        yield f"partition {partition} of {self._partitions} is on {owner}"
        if owner != wanted:
            yield f"the ring would put it on {wanted}, which was full, or not worth a move, when it was assigned"

    def _parameters(self) -> dict[str, int | float]:
        return {"partitions": self._partitions, "load_factor": self._load_factor, "vnodes": self._vnodes}

    def _table_bytes(self, view: BoundedView) -> int:
        return getsizeof(view.owners) + view.ring._table_bytes(view.ring._view())

    def _check_nodes(self, nodes: Mapping[str, Node], changed: Iterable[Node]) -> None:
        for node in changed:
            check_point_name(node)
            point_count(node, self._vnodes)

    # --- history: the assignment ----------------------------------------------------------------------------------

    def _next_history(self, before: Snapshot[BoundedView], nodes: dict[str, Node]) -> tuple[str, ...]:
        return self._reassign_partitions(nodes, before.history, nodes.keys() - before.nodes.keys())

    def _history_to_list(self, history: tuple[str, ...]) -> list[Any]:
        return list(history)

    def _history_from_list(self, encoded: list[Any], nodes: dict[str, Node]) -> tuple[str, ...]:
        owners = msgspec.convert(encoded, list[str])
        if len(owners) != (self._partitions if nodes else 0) or not set(owners) <= set(nodes):
            raise ValueError("its assignment doesn't fit its partitions and nodes")
        loads, caps = _node_loads(nodes, owners), self._node_capacities(nodes)
        for id, load in loads.items():
            if load > caps[id]:
                raise ValueError(f"node {id!r} holds {load} partitions, above its cap of {caps[id]}")
        return tuple(owners)

    def _reassign_partitions(self, nodes: dict[str, Node], old: Sequence[str], added: set[str]) -> tuple[str, ...]:
        """Return the assignment to `nodes` that is closest to `old`, giving the `added` nodes their share of the ring.

        The full preference list is only computed for partitions that may move, so the cost is roughly proportional to
        the movement.
        """
        if not nodes:
            return ()
        points = self._points_of(nodes)
        caps = self._node_capacities(nodes)
        positions = [self._partition_position(partition) for partition in range(self._partitions)]
        owners = [owner if owner in nodes else "" for owner in old] or [""] * self._partitions
        loads = _node_loads(nodes, owners)

        def nearest(partition: int, ids: Iterable[str]) -> list[str]:
            """Return the nodes in the ring's order of preference for the partition."""
            position = positions[partition]
            return [id for _, id in sorted((_clockwise_distance(points[id], position), id) for id in ids)]

        def place(partition: int, candidates: Iterable[str]) -> None:
            for id in candidates:
                if loads[id] < caps[id]:
                    if owners[partition]:
                        loads[owners[partition]] -= 1
                    owners[partition] = id
                    loads[id] += 1
                    return

        # New nodes claim what the ring gives them.
        for partition in range(self._partitions) if added else ():
            if owner := owners[partition]:
                order = nearest(partition, {*added, owner})
                place(partition, order[: order.index(owner)])
        # Nodes above their cap shed the partitions for which the ring ranks them lowest.
        for id in sorted(loads):
            if (excess := loads[id] - caps[id]) > 0:
                orders = {each: nearest(each, nodes) for each, owner in enumerate(owners) if owner == id}
                for partition in sorted(orders, key=lambda each: (-orders[each].index(id), each))[:excess]:
                    place(partition, [other for other in orders[partition] if other != id])
        for partition in range(self._partitions):
            if not owners[partition]:
                place(partition, nearest(partition, nodes))
        assert all(owners), f"{owners.count('')} partitions without a node although caps sum to {sum(caps.values())}"
        return tuple(owners)

    def _points_of(self, nodes: Mapping[str, Node]) -> dict[str, list[int]]:
        """Return each node's sorted ring positions."""
        known = self._points
        found = {}
        for id, node in nodes.items():
            count = point_count(node, self._vnodes)
            points = known.get(id, [])
            found[id] = points if len(points) == count else sorted(point_positions(node, self._vnodes, self._digest))
        self._points = found
        return found

    def _partition_position(self, partition: int) -> int:
        return self._digest(f"partition:{partition}".encode())

    def _ring_of(self, nodes: dict[str, Node], basis: Any = None) -> HashRing:
        ring = HashRing(self._vnodes, hash_function=self._hash_function)
        ring._snapshot = Snapshot(nodes, basis=basis)
        return ring

    def _basis(self, before: Snapshot[BoundedView]) -> Any:
        ring = None if before.view is None else before.view.ring
        return before.basis if ring is None else ring._basis(ring._snapshot)

    def _preference_order(self, ring: HashRing, partition: int) -> Iterator[str]:
        return ring._failover_order(ring._view(), self._partition_position(partition))


def _node_loads(nodes: Mapping[str, Node], owners: Iterable[str]) -> dict[str, int]:
    counts = Counter(owners)
    return {id: counts[id] for id in nodes}


def _clockwise_distance(points: list[int], position: int) -> int:
    """Return the clockwise distance from `position` to the next of the sorted `points`."""
    index = bisect_left(points, position)
    return points[index] - position if index < len(points) else points[0] + POSITION_COUNT - position
