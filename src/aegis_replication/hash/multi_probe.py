"""Multi-probe consistent hashing (Appleton and O'Reilly 2015): one point per node, several probes per key."""

from bisect import bisect_left
from collections.abc import Iterator
from sys import getsizeof

import msgspec

from aegis_replication.hash.base import PlacementBase, Snapshot
from aegis_replication.hash.checks import checked_count
from aegis_replication.hash.functions import DEFAULT_HASH_FUNCTION, POSITION_COUNT, HashFunction, mix
from aegis_replication.hash.model import Nodes

PROBES_DEFAULT = 21
PROBES_MAX = 1_024
_POSITION_MASK = POSITION_COUNT - 1


class Points(msgspec.Struct, frozen=True):
    """One point per node in ring order, equal points by name."""

    points: list[int]
    owners: list[str]


class MultiProbeHash(PlacementBase[Points]):
    """A ring with minimal memory use. A key is hashed `probes` times, and the probe closest before a node wins.

    With 21 probes the expected peak-to-mean load ratio is 1.05. Only the peak is bounded: the least loaded of a hundred
    nodes may have a tenth of its share. Prefer HashRing unless memory is the main constraint.
    """

    __slots__ = ("_probes",)

    algorithm = "multi_probe"
    _hash_bits_min = 63

    def __init__(
        self,
        probes: int = PROBES_DEFAULT,
        *,
        nodes: Nodes = (),
        hash_function: str | HashFunction = DEFAULT_HASH_FUNCTION,
    ) -> None:
        self._probes = checked_count("probes", probes, 1, PROBES_MAX)
        super().__init__(nodes, hash_function)

    @property
    def probes(self) -> int:
        """The number of probes per lookup."""
        return self._probes

    def _build_view(self, snapshot: Snapshot[Points]) -> Points:
        points = sorted((self._digest(id.encode()), id) for id in snapshot.nodes)
        return Points([point for point, _ in points], [id for _, id in points])

    def _node_at(self, view: Points, position: int) -> str:
        return view.owners[self._closest_point(view, position)[0]]

    def _failover_order(self, view: Points, position: int) -> Iterator[str]:
        first, _ = self._closest_point(view, position)
        yield from view.owners[first:]
        yield from view.owners[:first]

    def _closest_point(self, view: Points, position: int) -> tuple[int, int]:
        """Return the index and distance of the point closest after any probe. The first probe wins a tie."""
        points = view.points
        best_index, best_distance = 0, POSITION_COUNT
        for seed in range(self._probes):
            probe = mix(position, seed)
            index = bisect_left(points, probe)
            if index == len(points):
                index = 0
            distance = (points[index] - probe) & _POSITION_MASK
            if distance < best_distance:
                best_index, best_distance = index, distance
        return best_index, best_distance

    def _explain_steps(self, view: Points, position: int) -> Iterator[str]:
        index, distance = self._closest_point(view, position)
        yield f"of {self._probes} probes the nearest lies {distance / POSITION_COUNT:.3g} of the circle before"
        yield f"point {view.points[index]} of {view.owners[index]}"

    def _parameters(self) -> dict[str, int | float]:
        return {"probes": self._probes}

    def _table_bytes(self, view: Points) -> int:
        return getsizeof(view.points) + getsizeof(view.owners) + 32 * len(view.points)
