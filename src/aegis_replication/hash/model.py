"""The `Placement` protocol and its argument and result types."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol, Self, TypeAlias

import msgspec

from aegis_replication._base.arguments import several
from aegis_replication.errors import InvalidNode, InvalidWeight
from aegis_replication.hash.checks import finite_number
from aegis_replication.hash.functions import Key

NODE_ID_BYTES_MAX = 255


class Node(msgspec.Struct, frozen=True):
    """A node that stores keys. Its target share of the keys is proportional to `weight`."""

    id: str
    weight: float = 1.0
    labels: dict[str, str] = {}


Nodes: TypeAlias = Iterable[str | Node] | Mapping[str, float]
"""The nodes of a placement: ids, `Node` objects, or a mapping of ids to weights."""


class Unmet(msgspec.Struct, frozen=True, gc=False):
    """An unsatisfied constraint of `get_nodes`: only `found` of the `wanted` distinct values of `label` were chosen."""

    label: str
    wanted: int
    found: int

    def __str__(self) -> str:
        return (
            f"wanted {self.wanted} distinct values of {self.label!r}, found {self.found}: add nodes, or request fewer "
            "replicas"
        )


class Replicas(list[str]):
    """The distinct nodes for a key, primary first. `unmet` lists the unsatisfied constraints."""

    __slots__ = ("unmet",)

    def __init__(self, nodes: Iterable[str], unmet: tuple[Unmet, ...] = ()) -> None:
        super().__init__(nodes)
        self.unmet = unmet

    @property
    def primary(self) -> str:
        """The id of the first node."""
        return self[0]


class PositionRange(msgspec.Struct, frozen=True, gc=False):
    """Positions [start, after) of the hashed key space."""

    start: int
    after: int


class Move(msgspec.Struct, frozen=True, gc=False):
    """Copy `fraction` of all stored replicas from `source` to `target`. `ranges` is empty in an estimated plan."""

    source: str
    target: str
    fraction: float
    ranges: tuple[PositionRange, ...] = ()


class MovementPlan(msgspec.Struct, frozen=True, gc=False):
    """The moves that turn one placement into another, largest first."""

    moves: tuple[Move, ...]
    # The minimum fraction that any algorithm must move, given both sets of weights.
    ideal_fraction: float
    # True if computed from the placements' boundaries, false if estimated from `sample_count` positions.
    exact: bool
    sample_count: int

    @property
    def moved_fraction(self) -> float:
        """The fraction of all stored replicas that must be copied."""
        return sum(move.fraction for move in self.moves)

    @property
    def received(self) -> dict[str, float]:
        """The fraction that each node receives."""
        return _sum_by_name((move.target, move.fraction) for move in self.moves)

    @property
    def sent(self) -> dict[str, float]:
        """The fraction that is copied from each node."""
        return _sum_by_name((move.source, move.fraction) for move in self.moves)


class NodeShare(msgspec.Struct, frozen=True, gc=False):
    """The share of the key space whose primary is `node`, and the share expected from its weight."""

    node: str
    share: float
    expected: float

    @property
    def ratio(self) -> float:
        """The actual share divided by the expected share."""
        return self.share / self.expected


class PlacementStats(msgspec.Struct, frozen=True, gc=False):
    """Balance statistics. Ratios are actual share over expected share, so 1.0 is ideal for every weight."""

    algorithm: str
    node_count: int
    max_over_mean: float
    min_over_mean: float
    coefficient_of_variation: float
    table_bytes: int  # the lookup tables alone, without the nodes' names
    exact: bool
    sample_count: int
    shares: tuple[NodeShare, ...]


class Explanation(msgspec.Struct, frozen=True, gc=False):
    """The steps that map a key to its node. `str()` formats them for display."""

    key: str
    algorithm: str
    hash_function: str
    position: int
    node: str
    then: tuple[str, ...]  # the next nodes in failover order
    steps: tuple[str, ...]

    def __str__(self) -> str:
        return "\n".join([f"{self.key!r} is on {self.node}", *(f"  {step}" for step in self.steps)])


class Placement(Protocol):
    """A mapping from keys to nodes that is the same in every process and on every platform.

    Only JumpHash, AnchorHash and BoundedLoad depend on the order of changes. Each lookup uses one snapshot, so changes
    are atomic for readers in other threads.
    """

    @property
    def algorithm(self) -> str:
        """The name of the algorithm."""

    @property
    def hash_function(self) -> str:
        """The name of the hash function."""

    @property
    def position_bits(self) -> int:
        """The width of a position: positions are in [0, 2**position_bits)."""

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The nodes, in order of addition."""

    def add_node(self, id: str, *, weight: float = 1.0, labels: Mapping[str, str] | None = None) -> None:
        """Add a node, which takes a share of the keys from the others.

        Raises DuplicateNode, InvalidNode, InvalidWeight, or NotSupported if the algorithm can't apply the weight.
        """

    def remove_node(self, id: str) -> None:
        """Remove a node and reassign its keys.

        Raises UnknownNode, or NotSupported if the algorithm can only remove its newest node.
        """

    def set_weight(self, id: str, weight: float) -> None:
        """Change the weight of a node. Raises UnknownNode, InvalidWeight or NotSupported."""

    def get_node(self, key: Key) -> str:
        """Return the id of the key's primary node. Raises EmptyPlacement or InvalidKey."""

    def get_nodes(self, key: Key, n: int, spread: Sequence[str] = (), *, strict: bool = False) -> Replicas:
        """Return up to `n` distinct nodes, primary first, covering as many values of each `spread` label as possible.

        Unsatisfied constraints are listed in the result's `unmet`. If `strict` is true, they raise SpreadNotMet
        instead.
        """

    def get_many(self, keys: Iterable[Key]) -> list[str]:
        """Return the primary of each key from one snapshot. Faster than repeated `get_node`, with the same errors."""

    def key_position(self, key: Key) -> int:
        """Return the key's position in [0, 2**position_bits). Raises InvalidKey."""

    def node_at(self, position: int) -> str:
        """Return the primary node of a position."""

    def nodes_at(self, position: int, n: int, spread: Sequence[str] = ()) -> Replicas:
        """Return up to `n` distinct nodes for a position, as `get_nodes` does for a key."""

    def cuts(self) -> list[int] | None:
        """Return the ascending positions after which the primary may change, or None if they can't be enumerated."""

    def diff(
        self, other: Placement, *, replicas: int = 1, spread: Sequence[str] = (), sample_count: int = 16_384
    ) -> MovementPlan:
        """Return the data movement needed to replace this placement with `other`."""

    def stats(self, *, sample_count: int = 16_384) -> PlacementStats:
        """Return balance statistics, exact or estimated from `sample_count` positions."""

    def explain(self, key: Key) -> Explanation:
        """Return the steps that map a key to its node."""

    def copy(self) -> Self:
        """Return an independent copy."""

    def to_bytes(self) -> bytes:
        """Return a versioned encoding that is identical for equal placements on every host."""


def checked_node(id: str, weight: float = 1.0, labels: Mapping[str, str] | None = None) -> Node:
    """Return a validated Node. Raises InvalidNode or InvalidWeight."""
    _check_text("node id", id)
    if not isinstance(labels, Mapping | None):
        raise InvalidNode(f"labels {labels!r} of node {id!r}: give a dict, such as {{'zone': 'a'}}")
    labels = dict(labels or {})
    for name, value in labels.items():
        _check_text(f"label name of node {id!r}", name)
        _check_text(f"label {name!r} of node {id!r}", value)
    number = finite_number(weight)
    if number is None or number <= 0:
        raise InvalidWeight(f"weight {weight!r} of node {id!r} must be a finite number above 0, such as 1.0")
    return Node(id, number, dict(sorted(labels.items())))


def checked_nodes(nodes: Nodes) -> list[Node]:
    """Return validated nodes in the given order. A set is sorted first.

    Raises InvalidNode, InvalidWeight.
    """
    if isinstance(nodes, Mapping):
        return [checked_node(id, weight) for id, weight in nodes.items()]
    given = several("nodes", nodes, InvalidNode)
    return [
        checked_node(each.id, each.weight, each.labels) if isinstance(each, Node) else checked_node(each)
        for each in (sorted(given, key=str) if isinstance(given, set | frozenset) else given)
    ]


def _check_text(what: str, value: object) -> None:
    if not isinstance(value, str):
        raise InvalidNode(f"{what} {value!r} is of type {type(value).__name__}: give text")
    try:
        size = len(value.encode())
    except UnicodeEncodeError:
        raise InvalidNode(f"{what} {value!r} is not valid Unicode text") from None
    if not 0 < size <= NODE_ID_BYTES_MAX:
        raise InvalidNode(f"{what} {value!r} has {size} bytes: give 1 to {NODE_ID_BYTES_MAX}")


def _sum_by_name(pairs: Iterable[tuple[str, float]]) -> dict[str, float]:
    sums: dict[str, float] = {}
    for name, amount in pairs:
        sums[name] = sums.get(name, 0.0) + amount
    return sums
