"""Jump consistent hash (Lamping and Veach 2014): no table, perfect balance, but only the newest node can leave."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from aegis_replication._base.arguments import as_whole_number
from aegis_replication.errors import NotSupported
from aegis_replication.hash.arrays import BATCH_MIN, jump_array, load_numpy, positions_array
from aegis_replication.hash.base import PlacementBase, Snapshot
from aegis_replication.hash.checks import checked_count, checked_u64
from aegis_replication.hash.functions import (
    DEFAULT_HASH_FUNCTION,
    POSITION_COUNT,
    HashFunction,
    Key,
    key_bytes,
    listed_keys,
    map_keys,
    mix,
)
from aegis_replication.hash.functions import (
    hash_function as named_hash_function,
)
from aegis_replication.hash.model import Node, Nodes, checked_nodes

BUCKETS_MAX = 1 << 31
_MULTIPLIER = 2862933555777941757
_POSITION_MASK = POSITION_COUNT - 1


class JumpHash(PlacementBase[list[str]]):
    """Jump consistent hash over named nodes. `JumpHash.hash(key, n)` computes a bucket without an instance.

    Growing from n to n + 1 buckets moves 1 / (n + 1) of the keys, all to the new bucket. With NumPy, batch lookups are
    about ten times faster and give the same results.
    """

    __slots__ = ()

    algorithm = "jump"

    def __init__(
        self,
        buckets: int | None = None,
        *,
        nodes: Nodes = (),
        hash_function: str | HashFunction = DEFAULT_HASH_FUNCTION,
    ) -> None:
        """Create `buckets` nodes named "0", "1", ..., followed by `nodes`. Raises InvalidCount if `buckets` < 1."""
        if buckets is not None:
            nodes = (*map(str, range(checked_count("buckets", buckets, 1, BUCKETS_MAX))), *checked_nodes(nodes))
        super().__init__(nodes, hash_function)

    @staticmethod
    def hash(key: Key | int, n: int, *, hash_function: str | HashFunction = DEFAULT_HASH_FUNCTION) -> int:
        """Return the key's bucket in [0, n). An int key is used as the 64-bit position. Raises InvalidCount."""
        bucket_count = checked_count("n", n, 1, BUCKETS_MAX)
        if isinstance(key, int) or as_whole_number(key) is not None:
            return jump(checked_u64("key", key), bucket_count)
        return jump(named_hash_function(hash_function).digest(key_bytes(key)), bucket_count)

    def bucket(self, key: Key) -> int:
        """Return the key's bucket in [0, node_count). Raises EmptyPlacement or InvalidKey."""
        return jump(self.key_position(key), len(self._view()))

    def bucket_u64(self, position: int) -> int:
        """Return the bucket of an unsigned 64-bit integer, as published. Raises EmptyPlacement or InvalidCount."""
        return jump(checked_u64("position", position), len(self._view()))

    def bucket_many(self, keys: Iterable[Key]) -> list[int]:
        """Return the bucket of each key. This is faster than repeated calls to `bucket`."""
        return self._buckets(listed_keys(keys), len(self._view()))

    def get_many(self, keys: Iterable[Key]) -> list[str]:
        """Return the primary of each key from one snapshot. Faster than repeated `get_node`, with the same errors."""
        names = self._view()
        return list(map(names.__getitem__, self._buckets(listed_keys(keys), len(names))))

    def _buckets(self, keys: list[Key], bucket_count: int) -> list[int]:
        digest_bytes = self._hash_function.digest_bytes
        if digest_bytes is None or len(keys) < BATCH_MIN or load_numpy() is None:
            return [jump(position, bucket_count) for position in map_keys(keys, self._digest)]
        buckets: list[int] = jump_array(positions_array(map_keys(keys, digest_bytes)), bucket_count).tolist()
        return buckets

    def _build_view(self, snapshot: Snapshot[list[str]]) -> list[str]:
        return list(snapshot.nodes)

    def _node_at(self, view: list[str], position: int) -> str:
        return view[jump(position, len(view))]

    def _failover_order(self, view: list[str], position: int) -> Iterator[str]:
        for bucket in distinct_buckets(lambda seeded: jump(seeded, len(view)), position, range(len(view))):
            yield view[bucket]

    def _explain_steps(self, view: list[str], position: int) -> Iterator[str]:
        trail = [jump(position, len(view))]
        while trail[0]:  # the bucket before each is the result for fewer buckets
            trail.insert(0, jump(position, trail[0]))
        yield f"with {len(view)} buckets it has jumped {' -> '.join(map(str, trail))}"

    def _canonical_nodes(self, nodes: Mapping[str, Node]) -> Iterable[Node]:
        return nodes.values()  # the placement depends on their order

    def _next_history(self, before: Snapshot[list[str]], nodes: dict[str, Node]) -> None:
        if len(nodes) < len(before.nodes) and (newest := next(reversed(before.nodes))) in nodes:
            (removed,) = before.nodes.keys() - nodes.keys()
            raise NotSupported(
                f"jump hash can only remove its newest node, {newest!r}, not {removed!r}: use AnchorHash, which "
                "can remove any node and has a similar cost"
            )


def jump(position: int, bucket_count: int) -> int:
    """Return the bucket of a position, using exactly the floating-point operations of the published algorithm."""
    bucket, candidate = -1, 0
    while candidate < bucket_count:
        bucket = candidate
        position = (position * _MULTIPLIER + 1) & _POSITION_MASK
        candidate = int((bucket + 1) * (2147483648.0 / ((position >> 33) + 1)))
    return bucket


def distinct_buckets(lookup: Callable[[int], int], position: int, every: Sequence[int]) -> Iterator[int]:
    """Yield every bucket once in failover order: the position's own, then those of rehashed positions.

    Each of these lookups is consistent, so a membership change moves replicas as little as primaries.
    """
    bucket = lookup(position)
    seen = {bucket}
    yield bucket
    # Finding the last few buckets would take many rehashes, so they follow in order instead.
    for seed in range(1, 4 * len(every) + 32):
        if len(seen) == len(every):
            return
        bucket = lookup(mix(position, seed))
        if bucket not in seen:
            seen.add(bucket)
            yield bucket
    yield from (bucket for bucket in every if bucket not in seen)
