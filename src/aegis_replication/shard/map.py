"""The shard map: which shard holds a key, and which nodes to ask for it.

Every key has a token, and each shard is a range of tokens. Together the shards cover all tokens, each exactly once.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Final, Literal, TypeAlias, get_args

import msgspec

from aegis_replication._base.arguments import several
from aegis_replication._base.ids import DATA_GROUP, GroupId, NodeId
from aegis_replication.errors import InvalidArgument
from aegis_replication.hash.functions import HASH_FUNCTIONS, key_bytes
from aegis_replication.partition.ranges import PartitionRange, checked_ranges
from aegis_replication.partition.slots import hash_tag

Strategy: TypeAlias = Literal["hash", "range"]
"""How keys are distributed: "hash" spreads them evenly by a hash of each key; "range" keeps them in key order."""

STRATEGIES: Final[tuple[str, ...]] = get_args(Strategy)

SPLIT_KEY_BYTES_MAX: Final = 1_024
"""The maximum length of the key at which a shard starts. Every copy of the map stores that key."""

_DIGEST_BYTES: Final = 8
_digest: Final = HASH_FUNCTIONS["xxh3_64"].digest  # tokens are in stored data: it never changes
_HASH_TAG_OPEN_BYTE: Final = ord("{")


class Shard(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A range of tokens, and the Raft group that replicates its keys."""

    id: GroupId
    start: bytes = b""  # the first token
    end: bytes | None = None  # the first token after it; None: there is none
    generation: int = 1  # rises whenever the range changes
    voters: tuple[NodeId, ...] = ()  # the nodes that should hold it; the first of them should lead

    def adjoins(self, other: Shard) -> bool:
        """Return whether one of the two ranges begins where the other ends."""
        return self.end == other.start or other.end == self.start

    @property
    def tokens(self) -> tuple[bytes, bytes | None]:
        """The pair of `start` and `end`."""
        return self.start, self.end


class Route(msgspec.Struct, frozen=True, gc=False):
    """The destination of a request: a shard and the nodes that can serve it, in order of preference."""

    shard: GroupId
    nodes: tuple[NodeId, ...]


class ShardMap:
    """An immutable map of all shards of a cluster at one time. `with_newer` returns an updated copy."""

    __slots__ = ("_by_id", "_start_tokens", "shards", "strategy")

    def __init__(self, strategy: Strategy, shards: Iterable[Shard]) -> None:
        """Create a map. Raises InvalidBoundary unless the shards cover each token exactly once."""
        if strategy not in STRATEGIES:
            raise InvalidArgument(f"strategy = {strategy!r}: give one of {', '.join(map(repr, STRATEGIES))}")
        self.strategy: Strategy = strategy
        self.shards = tuple(sorted(several("shards", shards), key=lambda shard: shard.start))
        for shard in self.shards:
            several(f"voters of shard {shard.id}", shard.voters)
        checked_ranges([PartitionRange(shard.start, shard.end) for shard in self.shards])
        self._start_tokens = [shard.start for shard in self.shards]
        self._by_id = {shard.id: shard for shard in self.shards}
        if len(self._by_id) < len(self.shards):
            raise InvalidArgument("two shards have the same id: a Raft group holds one range")

    def __len__(self) -> int:
        return len(self.shards)

    def __iter__(self) -> Iterator[Shard]:
        """The shards in the order of their tokens."""
        return iter(self.shards)

    def __getitem__(self, shard: GroupId) -> Shard:
        """The shard with this id. Raises KeyError."""
        return self._by_id[shard]

    def get(self, shard: GroupId) -> Shard | None:
        """Return the shard with this id, or None."""
        return self._by_id.get(shard)

    # --- which shard ---

    def token(self, key: str | bytes) -> bytes:
        """Return the key's token, which determines its position in the token space.

        With "hash", keys with the same hash tag (the text between { and }) are colocated: `{user7}/name` and
        `{user7}/mail` are always in the same shard.
        """
        return token_of(self.strategy, key if type(key) is bytes else key_bytes(key))

    def shard_for_key(self, key: str | bytes) -> Shard:
        """Return the shard that holds the key."""
        shards, key = self.shards, key if type(key) is bytes else key_bytes(key)
        return shards[bisect_right(self._start_tokens, token_of(self.strategy, key)) - 1 if len(shards) > 1 else 0]

    def shards_within(self, earlier: Shard) -> tuple[Shard, ...]:
        """Return the shards that hold the tokens of a shard of an earlier map. After a merge, they hold others too."""
        after = len(self.shards) if earlier.end is None else bisect_left(self._start_tokens, earlier.end)
        return self.shards[bisect_right(self._start_tokens, earlier.start) - 1 : after]

    def may_descend_from(self, shard: GroupId, ancestor: GroupId) -> bool:
        """Return whether `shard` can have keys that were split off from `ancestor`, or from enabling shards."""
        new = self[shard]
        if ancestor == DATA_GROUP and not isinstance(ancestor, bool):
            return all(each.generation > 1 for each in self)
        old = self.get(ancestor)
        if old is None or min(old.generation, new.generation) == 1 or old.start >= new.start:
            return False
        return old.id < new.id or new.generation > 2  # what was split off may have merged into an older shard

    def shards_for_range(self, start: str | bytes = b"", end: str | bytes | None = None) -> tuple[Shard, ...]:
        """Return the shards that may hold keys from `start` (inclusive) to `end` (exclusive), in token order.

        If `end` is None, the range has no upper bound. With "hash", all shards are returned.
        """
        low, high = key_bytes(start), None if end is None else key_bytes(end)
        if high is not None and low >= high:
            return ()
        if self.strategy == "hash":
            return self.shards
        after = len(self.shards) if high is None else bisect_left(self._start_tokens, high)
        return self.shards[bisect_right(self._start_tokens, low) - 1 : after]

    # --- which node ---

    def route_write(self, key: str | bytes) -> Route:
        """Return the route for a write to the key, with the shard's preferred leader first."""
        shard = self.shard_for_key(key)
        return Route(shard.id, shard.voters)

    def route_read(self, key: str | bytes, *, near: NodeId | None = None) -> Route:
        """Return the route for a read from any replica. If `near` holds the shard, it comes first."""
        return _route_near_node_first(self.shard_for_key(key), near)

    def route_range(
        self, start: str | bytes = b"", end: str | bytes | None = None, *, near: NodeId | None = None
    ) -> list[Route]:
        """Return one route for each shard that may hold keys in the range."""
        return [_route_near_node_first(shard, near) for shard in self.shards_for_range(start, end)]

    # --- newer maps ---

    def with_newer(self, shards: Iterable[Shard]) -> ShardMap:
        """Return a map in which these shards replace older shards with the same ids.

        A shard is ignored if its generation is lower than the known one. Raises InvalidBoundary if the result wouldn't
        cover each token exactly once; fetch the whole map in that case.
        """
        known = dict(self._by_id)
        for shard in shards:
            if shard.id not in known or known[shard.id].generation <= shard.generation:
                known[shard.id] = shard
        return ShardMap(self.strategy, known.values())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ShardMap) and (self.strategy, self.shards) == (other.strategy, other.shards)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"ShardMap({self.strategy!r}, {len(self.shards)} shards)"


def token_of(strategy: Strategy, key: bytes) -> bytes:
    """Return the token of a key, as `ShardMap.token` does."""
    if strategy == "range":
        return key
    return _digest(hash_tag(key) if _HASH_TAG_OPEN_BYTE in key else key).to_bytes(_DIGEST_BYTES, "big") + key


def split_token(strategy: Strategy, key: bytes) -> bytes:
    """Return the first token of a shard that is split off at `key`. It never divides the keys of one hash tag."""
    return token_of(strategy, key)[: SPLIT_KEY_BYTES_MAX if strategy == "range" else _DIGEST_BYTES]


def _route_near_node_first(shard: Shard, near: NodeId | None) -> Route:
    if near not in shard.voters:
        return Route(shard.id, shard.voters)
    return Route(shard.id, (near, *(node for node in shard.voters if node != near)))
