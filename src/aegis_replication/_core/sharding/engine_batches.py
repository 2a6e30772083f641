"""Divides a request of a storage engine's client among the shards, by the `ShardKey` in each of its items."""

from bisect import bisect_left
from copy import copy
from typing import Any, Final

import msgspec

from aegis_replication.errors import InvalidArgument
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine._request_codecs import encode_request
from aegis_replication.state_machine._shard_keys import EACH_ITEM, key_paths, keys_of
from aegis_replication.state_machine.message import KeyedCall, OwnCall

_COLLECTIONS: Final = (dict, list, tuple, set, frozenset)
_PARALLEL: Final = (dict, list, tuple, bytes, bytearray, memoryview, msgspec.Raw)  # may hold something for each item


class Batch:
    """The items of one request, ordered so that any shard, also of a later map, finds its own.

    Raises InvalidArgument if `request` isn't a batch.
    """

    def __init__(self, request: msgspec.Struct, shards: ShardMap) -> None:
        self._request, self._field = request, _divided_field(request)
        whole = getattr(request, self._field)
        self._collection = next(kind for kind in _COLLECTIONS if isinstance(whole, kind))
        self._items = [*whole.items()] if isinstance(whole, dict) else [*whole]
        tokens = [*map(shards.token, keys_of(request))]
        self._positions = sorted(range(len(tokens)), key=tokens.__getitem__)
        self._tokens = [tokens[position] for position in self._positions]

    def concerns(self, shard: Shard) -> bool:
        """Return whether `shard` holds the key of any item."""
        return bool(self._positions_in(shard))

    def part_for(self, shard: Shard) -> Any:
        """Return the request with only the items of `shard`, in their order; None if there are none."""
        if not (positions := sorted(self._positions_in(shard))):
            return None
        return with_items(self._request, self._field, self._collection(map(self._items.__getitem__, positions)))

    def call_for(self, shard: Shard) -> OwnCall:
        """Return the part of `shard` in the envelope of a call with a key, which may run while the shard prunes."""
        body = msgspec.Raw(encode_request(self.part_for(shard)))
        return OwnCall(body) if shard.generation == 1 else KeyedCall(body)

    def _positions_in(self, shard: Shard) -> list[int]:
        """Return the positions of the items of `shard`."""
        end = None if shard.end is None else bisect_left(self._tokens, shard.end)
        return self._positions[bisect_left(self._tokens, shard.start) : end]


def batch_field(kind: type) -> str | None:
    """Return the name of the collection that has one key in each item, if that is the only mark of `kind`."""
    match key_paths(kind):
        case [[str(field), step, *in_item]] if step is EACH_ITEM and EACH_ITEM not in in_item:
            return field
    return None


def with_items(batch: msgspec.Struct, field: str, items: Any) -> Any:
    """Return a copy of `batch` whose `field` is `items`. `replace` would pass through `__post_init__` again."""
    part = copy(batch)
    msgspec.structs.force_setattr(part, field, items)
    return part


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
