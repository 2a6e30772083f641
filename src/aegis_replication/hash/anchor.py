"""AnchorHash (Mendelson et al. 2020): any node can be removed, and only its own keys move."""

from collections.abc import Iterator
from sys import getsizeof
from typing import Any

import msgspec

from aegis_replication.errors import InvalidCount
from aegis_replication.hash.base import PlacementBase, Snapshot
from aegis_replication.hash.checks import checked_count
from aegis_replication.hash.functions import DEFAULT_HASH_FUNCTION, HashFunction, mix
from aegis_replication.hash.jump import distinct_buckets
from aegis_replication.hash.model import Node, Nodes

CAPACITY_DEFAULT = 1_024
CAPACITY_MAX = 1 << 20


class AnchorHistory(msgspec.Struct, frozen=True, gc=False):
    """The bucket of each node and the stack of removed buckets. The most recently removed bucket is reused first."""

    capacity: int
    buckets: dict[str, int]
    # The lowest bucket never used. It and all higher buckets count as removed first, in descending order.
    first_fresh: int
    # The other unused buckets, in order of removal.
    given_up: tuple[int, ...]

    @property
    def unused(self) -> list[int]:
        """All unused buckets, in order of removal."""
        return [*range(self.capacity - 1, self.first_fresh - 1, -1), *self.given_up]


class Anchor:
    """The paper's arrays (§4, Algorithm 3), indexed by bucket. `names` maps buckets to node ids."""

    __slots__ = ("size_when_removed", "working", "place", "successor", "names", "in_use")

    def __init__(self, capacity: int, history: AnchorHistory) -> None:
        self.size_when_removed = [0] * capacity  # A: working set size after the bucket's removal; 0 = in use
        self.working = list(range(capacity))  # W
        self.place = list(range(capacity))  # L: the bucket's index in W
        self.successor = list(range(capacity))  # K
        left = capacity
        for bucket in history.unused:
            left -= 1
            self.size_when_removed[bucket] = left
            # The last bucket of W replaces the removed one.
            self.working[self.place[bucket]] = self.successor[bucket] = self.working[left]
            self.place[self.working[left]] = self.place[bucket]
        self.names = [""] * capacity
        for name, bucket in history.buckets.items():
            self.names[bucket] = name
        self.in_use = sorted(history.buckets.values())

    def lookup(self, position: int) -> int:
        """Return the working bucket for a position."""
        sizes, successor = self.size_when_removed, self.successor
        bucket = position % len(sizes)
        while sizes[bucket]:
            # Rehash among the buckets that were in use when this one was removed.
            drawn = mix(position, bucket) % sizes[bucket]
            while sizes[drawn] >= sizes[bucket]:
                drawn = successor[drawn]
            bucket = drawn
        return bucket


class AnchorHash(PlacementBase[Anchor]):
    """A balanced, compact placement that is about as fast as jump hash and can remove any node.

    A new node takes the bucket of the last removed one. `capacity` is the maximum number of nodes. The placement and
    its encoding depend on the order of changes.
    """

    __slots__ = ("_capacity",)

    algorithm = "anchor"

    def __init__(
        self,
        capacity: int = CAPACITY_DEFAULT,
        *,
        nodes: Nodes = (),
        hash_function: str | HashFunction = DEFAULT_HASH_FUNCTION,
    ) -> None:
        self._capacity = checked_count("capacity", capacity, 1, CAPACITY_MAX)
        super().__init__(nodes, hash_function, AnchorHistory(self._capacity, {}, 0, ()))

    @property
    def capacity(self) -> int:
        """The maximum number of nodes."""
        return self._capacity

    def _build_view(self, snapshot: Snapshot[Anchor]) -> Anchor:
        return Anchor(self._capacity, snapshot.history)

    def _node_at(self, view: Anchor, position: int) -> str:
        return view.names[view.lookup(position)]

    def _failover_order(self, view: Anchor, position: int) -> Iterator[str]:
        for bucket in distinct_buckets(view.lookup, position, view.in_use):
            yield view.names[bucket]

    def _explain_steps(self, view: Anchor, position: int) -> Iterator[str]:
        first, bucket = position % self._capacity, view.lookup(position)
        via = "" if first == bucket else f", which is not in use, so by redrawing bucket {bucket}"
        yield f"bucket {first} of {self._capacity}{via}"

    def _parameters(self) -> dict[str, int | float]:
        return {"capacity": self._capacity}

    def _table_bytes(self, view: Anchor) -> int:
        return sum(map(getsizeof, (view.size_when_removed, view.working, view.place, view.successor, view.names)))

    # --- history: which node has which bucket ---------------------------------------------------------------------

    def _next_history(self, before: Snapshot[Anchor], nodes: dict[str, Node]) -> AnchorHistory:
        if len(nodes) > self._capacity:
            raise InvalidCount(
                f"capacity {self._capacity} can't hold {len(nodes)} nodes: create an AnchorHash with a larger capacity"
            )
        history: AnchorHistory = before.history
        buckets, first_fresh, given_up = dict(history.buckets), history.first_fresh, list(history.given_up)
        given_up += [buckets.pop(id) for id in before.nodes.keys() - nodes.keys()]  # one at most
        for id in list(nodes)[len(before.nodes) :]:  # added nodes come last
            if given_up:
                buckets[id] = given_up.pop()
            else:
                buckets[id] = first_fresh
                first_fresh += 1
        return AnchorHistory(self._capacity, buckets, first_fresh, tuple(given_up))

    def _history_to_list(self, history: AnchorHistory) -> list[Any]:
        return [sorted(history.buckets.items()), list(history.unused)]

    def _history_from_list(self, encoded: list[Any], nodes: dict[str, Node]) -> AnchorHistory:
        buckets, unused = msgspec.convert(encoded, tuple[list[tuple[str, int]], list[int]])
        if sorted([*(bucket for _, bucket in buckets), *unused]) != list(range(self._capacity)):
            raise ValueError(f"its buckets are not 0 to {self._capacity - 1}, each once")
        if {id for id, _ in buckets} != set(nodes):
            raise ValueError("its buckets belong to other nodes")
        fresh_count = 0
        while fresh_count < len(unused) and unused[fresh_count] == self._capacity - 1 - fresh_count:
            fresh_count += 1
        return AnchorHistory(self._capacity, dict(buckets), self._capacity - fresh_count, tuple(unused[fresh_count:]))
