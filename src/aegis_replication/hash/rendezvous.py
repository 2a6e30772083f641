"""Rendezvous hashing (Thaler and Ravishankar 1998): a key belongs to the node with the highest score for it."""

from collections.abc import Iterator
from heapq import nlargest
from math import frexp

import msgspec

from aegis_replication.hash.base import PlacementBase, Snapshot
from aegis_replication.hash.functions import DEFAULT_HASH_FUNCTION, HashFunction, mix
from aegis_replication.hash.model import Nodes

_EXPLAINED_SCORES_MAX = 3
_LN_2 = 0.6931471805599453


class Bidders(msgspec.Struct, frozen=True):
    """The node ids, with the seeds and weights that determine their scores."""

    # Parallel lists sorted by id, so the smaller id wins a tie.
    ids: list[str]
    seeds: list[int]
    weights: list[float] | None  # None if all weights are equal, in which case the score is the hash itself


class RendezvousHash(PlacementBase[Bidders]):
    """A placement with optimal balance, minimal movement and exact weights. A lookup costs one hash per node.

    The weighted score is -weight / ln(hash) (Schindelhauer and Schomaker 2005). Shares are thus proportional to
    weights, and changing a weight only moves keys to or from that node.
    """

    __slots__ = ()

    algorithm = "rendezvous"
    accepts_weights = True

    def __init__(self, *, nodes: Nodes = (), hash_function: str | HashFunction = DEFAULT_HASH_FUNCTION) -> None:
        super().__init__(nodes, hash_function)

    def _build_view(self, snapshot: Snapshot[Bidders]) -> Bidders:
        nodes = [snapshot.nodes[id] for id in sorted(snapshot.nodes)]
        weights = [node.weight for node in nodes]
        seeds = [self._digest(node.id.encode()) for node in nodes]
        return Bidders([node.id for node in nodes], seeds, weights if len(set(weights)) > 1 else None)

    def _node_at(self, view: Bidders, position: int) -> str:
        scores = _scores(view, position)
        return view.ids[scores.index(max(scores))]

    def _failover_order(self, view: Bidders, position: int) -> Iterator[str]:
        scores = _scores(view, position)
        # The sort is stable, so ties stay in order of id.
        for index in sorted(range(len(scores)), key=scores.__getitem__, reverse=True):
            yield view.ids[index]

    def _explain_steps(self, view: Bidders, position: int) -> Iterator[str]:
        scores = _scores(view, position)
        best = nlargest(_EXPLAINED_SCORES_MAX, zip(scores, view.ids), key=lambda score: score[0])
        what = "hashes with this position" if view.weights is None else "-weight / ln(hash)"
        yield f"highest bids ({what}): " + ", ".join(f"{id} {score:.6g}" for score, id in best)

    def _table_bytes(self, view: Bidders) -> int:
        return 48 * len(view.ids)


def _scores(view: Bidders, position: int) -> list[float]:
    hashes: list[float] = [mix(position, seed) for seed in view.seeds]
    if view.weights is None:
        return hashes
    return [weight / _minus_ln((value + 0.5) / 2.0**64) for value, weight in zip(hashes, view.weights)]


def _minus_ln(fraction: float) -> float:
    """Return -ln(fraction) for a fraction in (0, 1), to about ten digits and identically on every platform.

    The C library's log differs in its last bit between platforms, which would let two hosts disagree about a key.
    This uses only operations that IEEE 754 defines exactly: ln(m) = 2 artanh((m - 1) / (m + 1)).
    """
    mantissa, exponent = frexp(fraction)  # mantissa in [0.5, 1)
    if mantissa < 0.7071067811865476:
        mantissa *= 2.0
        exponent -= 1
    z = (mantissa - 1.0) / (mantissa + 1.0)
    square = z * z
    series = 1 / 11
    for divisor in (9.0, 7.0, 5.0, 3.0, 1.0):
        series = series * square + 1 / divisor
    # A fraction that rounds to 1 gives 0. Clamp the result, because the caller divides by it.
    return max(-(exponent * _LN_2 + 2.0 * z * series), 2.0**-65)
