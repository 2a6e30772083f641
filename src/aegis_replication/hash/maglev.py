"""Maglev hashing (Eisenbud et al., NSDI 2016, §3.4): nodes take turns filling a lookup table."""

import warnings
from collections.abc import Iterable, Iterator, Mapping
from math import isqrt
from sys import getsizeof

import msgspec

from aegis_replication.errors import InvalidCount, InvalidWeight
from aegis_replication.hash.base import PlacementBase, Snapshot, distinct_owners
from aegis_replication.hash.checks import checked_count
from aegis_replication.hash.functions import (
    DEFAULT_HASH_FUNCTION,
    POSITION_BITS,
    HashFunction,
    Key,
    key_bytes,
    listed_keys,
    map_keys,
    mix,
)
from aegis_replication.hash.model import Node, Nodes

TABLE_SIZE_DEFAULT = 65_537
TABLE_SIZE_MAX = 16_777_259
# The paper's rule for shares that are equal within 1 %.
SLOTS_PER_NODE = 100
_OFFSET_SEED, _SKIP_SEED = 1, 2


class MaglevTable(msgspec.Struct, frozen=True):
    """The lookup table of a MaglevHash placement."""

    slots: list[str]  # the node of each slot
    node_count: int


class MaglevHash(PlacementBase[MaglevTable]):
    """A well-balanced placement with single-index lookups. A change moves slightly more keys than the minimum.

    `table_size` must be a prime with at least 100 slots per node. Changing it remaps the keys, so choose it for the
    largest expected number of nodes.

    A node whose weight amounts to barely one slot may get none, and then holds no keys or replicas. The first lookup
    then issues a RuntimeWarning: raise the node's weight or `table_size`.
    """

    __slots__ = ("_table_size",)

    algorithm = "maglev"
    _hash_bits_min = 63
    accepts_weights = True

    def __init__(
        self,
        table_size: int = TABLE_SIZE_DEFAULT,
        *,
        nodes: Nodes = (),
        hash_function: str | HashFunction = DEFAULT_HASH_FUNCTION,
    ) -> None:
        table_size = self._table_size = checked_count("table_size", table_size, 2, TABLE_SIZE_MAX)
        if (divisor := _smallest_divisor(table_size)) is not None:
            raise InvalidCount(
                f"table_size = {table_size} is {divisor} * {table_size // divisor}: give a prime, such as "
                f"{_next_prime(table_size)}"
            )
        super().__init__(nodes, hash_function)

    @property
    def table_size(self) -> int:
        """The number of slots in the lookup table."""
        return self._table_size

    def get_node(self, key: Key) -> str:
        """Return the id of the key's primary node. Raises EmptyPlacement or InvalidKey."""
        view = self._snapshot.view or self._view()
        return view.slots[self._digest(key_bytes(key)) * self._table_size >> POSITION_BITS]

    def get_many(self, keys: Iterable[Key]) -> list[str]:
        """Return the primary of each key from one snapshot. Faster than repeated `get_node`, with the same errors."""
        table, size = self._view().slots, self._table_size
        return [table[position * size >> POSITION_BITS] for position in map_keys(listed_keys(keys), self._digest)]

    def _check_nodes(self, nodes: Mapping[str, Node], changed: Iterable[Node]) -> None:
        if len(nodes) * SLOTS_PER_NODE > self._table_size:
            enough = _next_prime(2 * SLOTS_PER_NODE * len(nodes))
            raise InvalidCount(
                f"a table of {self._table_size:,} slots serves {self._table_size // SLOTS_PER_NODE:,} nodes evenly, "
                f"not {len(nodes):,}: use MaglevHash(table_size={enough})"
            )
        # A heavier node leaves less of the table to all others.
        weights = [node.weight for node in nodes.values()]
        if weights and (lightest := min(weights)) / sum(weights) * self._table_size < 1:
            raise InvalidWeight(
                f"weight {lightest:g} of node {list(nodes)[weights.index(lightest)]!r} is less than one of "
                f"{self._table_size:,} slots: give it more weight, or a larger table_size"
            )

    def _build_view(self, snapshot: Snapshot[MaglevTable]) -> MaglevTable:
        nodes = [snapshot.nodes[id] for id in sorted(snapshot.nodes)]
        seeds = [self._digest(node.id.encode()) for node in nodes]
        slots = _fill_table(nodes, seeds, self._table_size)
        for id in sorted(snapshot.nodes.keys() - slots):  # giving it a slot would move existing keys
            message = (
                f"node {id!r} got none of the {self._table_size:,} slots, so it holds no keys or replicas: give it "
                "more weight"
            )
            warnings.warn(message, RuntimeWarning, stacklevel=2)
        return MaglevTable(slots, len(nodes))

    def _node_at(self, view: MaglevTable, position: int) -> str:
        return view.slots[position * self._table_size >> POSITION_BITS]

    def _failover_order(self, view: MaglevTable, position: int) -> Iterator[str]:
        # Neighbouring slots are independent, so their nodes are a fair backup order.
        return distinct_owners(view.slots, position * self._table_size >> POSITION_BITS, view.node_count)

    def _owner_boundaries(self, view: MaglevTable) -> list[int]:
        return [-(-(slot << POSITION_BITS) // self._table_size) - 1 for slot in range(1, self._table_size + 1)]

    def _explain_steps(self, view: MaglevTable, position: int) -> Iterator[str]:
        slot = position * self._table_size >> POSITION_BITS
        yield f"slot {slot} of {self._table_size} belongs to {view.slots[slot]}"

    def _parameters(self) -> dict[str, int | float]:
        return {"table_size": self._table_size}

    def _table_bytes(self, view: MaglevTable) -> int:
        return getsizeof(view.slots)


def _fill_table(nodes: list[Node], seeds: list[int], size: int) -> list[str]:
    """Return the lookup table. Nodes take turns claiming the next free slot of their own permutation."""
    table = [""] * size
    cursors = [mix(seed, _OFFSET_SEED) % size for seed in seeds]
    skips = [mix(seed, _SKIP_SEED) % (size - 1) + 1 for seed in seeds]
    heaviest = max(node.weight for node in nodes)
    turns = [node.weight / heaviest for node in nodes]
    credit = [0.0] * len(nodes)
    free = size
    while True:
        for index, node in enumerate(nodes):
            # A node of half the weight takes every second turn.
            credit[index] += turns[index]
            if credit[index] < 1.0:
                continue
            credit[index] -= 1.0
            slot, skip = cursors[index], skips[index]
            while table[slot]:
                slot = (slot + skip) % size
            table[slot] = node.id
            cursors[index] = (slot + skip) % size
            free -= 1
            if free == 0:
                return table


def _smallest_divisor(number: int) -> int | None:
    """Return the smallest divisor above 1, or None if the number is prime."""
    return next((candidate for candidate in range(2, isqrt(number) + 1) if number % candidate == 0), None)


def _next_prime(number: int) -> int:
    while _smallest_divisor(number) is not None:
        number += 1
    return number
