"""Queries of objects. Those that visit all of a large object run in short steps, so that they cause no election."""

from typing import Any, Final

import msgspec

from aegis_replication._core.objects import methods, tallies
from aegis_replication._core.objects.stored import LARGE_BYTES, Stored
from aegis_replication._core.objects.values import encode_in_steps, pack
from aegis_replication.crdt import Bag, GSet, ORMap, ORSet, Read, Replica, _incremental, kernel
from aegis_replication.crdt._incremental import Steps, batches, state_of
from aegis_replication.crdt.values import checked_key

_FULL_SCAN_METHODS: Final = ("keys", "items", "elements", "length")


def answer(stored: Stored, call: methods.Call) -> Steps[bytes]:
    """Return the encoded result of a query. Raises InvalidArgument."""
    is_large = stored.likely_bytes > LARGE_BYTES
    plain = methods.Call(call.path, "value", (), {}) if call.method == "read" else call
    result = yield from (_query_large if is_large else _query)(stored.replica, plain)
    if stored.lifecycle.baselines and plain.method == "value":
        result -= stored.deleted_count()
    if call.method == "read":
        result, target = Read(result, stored.read_context()), state_of(methods.find(stored.replica, call.path))
        tallies.add_totals(result.context, (yield from tallies.find(target.kind, target.store)))
    if is_large:
        return (yield from encode_in_steps(result))
    yield 0 if call.method in methods.LOOKUP_METHODS else stored.scan_cost
    return msgspec.msgpack.encode(pack(result))


def _query(root: Replica, call: methods.Call) -> Steps[Any]:
    """Return the result of the type's own method."""
    yield from methods.prepare(root, call)
    return methods.query(root, call)


def _query_large(root: Replica, call: methods.Call) -> Steps[Any]:
    """Return the same as `_query`, without visiting all entries in one step."""
    target = methods.find(root, call.path)
    if isinstance(target, ORMap) and call.method == "get":
        named = dict(zip(("key", "kind", "default"), call.args)) | call.kwargs
        default = methods.query(ORMap(), call._replace(path=()))  # also validates the arguments
        if not target.has_field(named["key"], named["kind"]):
            return default
        content = yield from _incremental.field_value(target, named["kind"].NAME, checked_key(named["key"]))
        return default if content is kernel.GONE else content
    is_whole = call.method == "value" or (call.method in _FULL_SCAN_METHODS and target.SHAPE is not kernel.Shape.FUN)
    if call.method == "length" and isinstance(target, GSet | ORSet):  # they have no tombstones to skip
        is_whole = False
    if not is_whole or call.args or call.kwargs or not methods.is_query(target.NAME, call.method):
        return (yield from _query(root, call))
    value = yield from _incremental.value(target)
    if call.method == "value":
        return value
    if call.method == "length":
        return sum(value.values()) if isinstance(target, Bag) else len(value)
    result: list[Any] = []
    for keys in batches((yield from _incremental.sorted_keys(value))):
        result += [(key, value[key]) for key in keys] if call.method == "items" else keys
        yield 1
    return result
