"""Divides a request of a storage engine's client among the shards, by the `ShardKey` in each of its items."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from functools import cached_property
from typing import Any, Final

import msgspec

from aegis_replication.errors import InvalidArgument
from aegis_replication.partition.slots import hash_tag
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine._request_codecs import encode_request
from aegis_replication.state_machine._shard_keys import batch_field, keys_of, with_items
from aegis_replication.state_machine.message import KeyedCall, OwnCall

READING_BATCH: Final = "ReadingBatch"
"""The kind of CommandFailed by which an engine makes a client send a shard's part again, as a call for each key."""

_COLLECTIONS: Final = (dict, list, tuple, set, frozenset)
_PARALLEL: Final = (dict, list, tuple, bytes, bytearray, memoryview, msgspec.Raw)  # may hold something for each item


class Batch:
    """The items of one request, among which any shard, also of a later map, finds its own.

    Raises InvalidArgument if `request` isn't a batch.
    """

    def __init__(self, request: msgspec.Struct, shards: ShardMap) -> None:
        self._field, self._token, self._has_tags = _divided_field(request), shards.token, shards.strategy == "hash"
        whole = getattr(request, self._field)
        self._collection = next(kind for kind in _COLLECTIONS if isinstance(whole, kind))
        self._request = with_items(request, self._field, self._collection(whole))  # the caller may change its own
        self._keys = keys_of(self._request)

    @cached_property
    def _items(self) -> list[Any]:
        """The items, in the order of their keys in `_keys`."""
        whole = getattr(self._request, self._field)
        return [*whole.items()] if isinstance(whole, dict) else [*whole]

    @cached_property
    def _order(self) -> tuple[list[bytes], list[int]]:
        """The tokens of the items in ascending order, and the position of each. A sole shard needs neither."""
        tokens = [*map(self._token, self._keys)]
        positions = sorted(range(len(tokens)), key=tokens.__getitem__)
        return [tokens[position] for position in positions], positions

    def concerns(self, shard: Shard) -> bool:
        """Return whether `shard` holds the key of any item."""
        return bool(self._positions_in(shard))

    def part_for(self, shard: Shard) -> Any:
        """Return the request with only the items of `shard`, in their order; None if there are none."""
        if not (positions := self._positions_in(shard)):
            return None
        return self._request if len(positions) == len(self._keys) else self._part(sorted(positions))

    def call_for(self, shard: Shard) -> OwnCall:
        """Return the part of `shard` in its envelope."""
        return _call(self.part_for(shard), shard)

    def calls_by_key(self, shard: Shard) -> list[OwnCall]:
        """Return `parts_by_key` in their envelopes."""
        return [_call(part, shard) for part in self.parts_by_key(shard)]

    def parts_by_key(self, shard: Shard) -> list[Any]:
        """Return a request for each key of `shard`, or each hash tag, in the order of their first items."""
        groups: dict[bytes, list[int]] = defaultdict(list)
        for position in sorted(self._positions_in(shard)):
            key = self._keys[position]
            groups[hash_tag(key) if self._has_tags else key].append(position)
        return [*map(self._part, groups.values())]

    def _part(self, positions: list[int]) -> Any:
        """Return the request with only some of its items."""
        return with_items(self._request, self._field, self._collection(map(self._items.__getitem__, positions)))

    def _positions_in(self, shard: Shard) -> Sequence[int]:
        """Return the positions of the items of `shard`."""
        if not shard.start and shard.end is None:
            return range(len(self._keys))
        tokens, positions = self._order
        end = None if shard.end is None else bisect_left(tokens, shard.end)
        return positions[bisect_left(tokens, shard.start) : end]


def _call(part: Any, shard: Shard) -> OwnCall:
    """Return a part in the envelope of a call with a key, which may run while the shard prunes."""
    body = msgspec.Raw(encode_request(part))
    return OwnCall(body) if shard.generation == 1 else KeyedCall(body)


def _divided_field(request: msgspec.Struct) -> str:
    """Return the name of the field that has a batch's items. Raises InvalidArgument if `request` can't be divided."""
    name, others = type(request).__name__, msgspec.structs.asdict(request)
    if (field := batch_field(type(request))) is None:
        raise InvalidArgument(
            f"{name} isn't a batch: mark one key in each item of one collection, as in dict[ShardKey[str], str], "
            "or use call or query"
        )
    if not isinstance(whole := others.pop(field), _COLLECTIONS):
        raise InvalidArgument(f"{name}.{field} is a {type(whole).__name__}: give the collection that it declares")
    for other, value in others.items():
        if isinstance(value, _PARALLEL):
            raise InvalidArgument(
                f"{name}.{other} wouldn't be divided with {field}: put each key's data into its item, and data for "
                "all shards into a struct"
            )
    return field
