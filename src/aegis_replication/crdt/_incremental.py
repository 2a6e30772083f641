"""Merges and reads of large replicas in short steps. A replica must not be used between the steps of one operation."""

from collections.abc import Generator, Iterable, Iterator
from functools import partial
from heapq import merge as merge_sorted
from itertools import chain, islice
from typing import Any, Final

from aegis_replication.crdt import kernel
from aegis_replication.crdt.counters import ResettableCounter, net
from aegis_replication.crdt.delta import NOTHING, Delta, require_same
from aegis_replication.crdt.encoding import read_body, read_store
from aegis_replication.crdt.kernel import CausalContext, Changes, Kind, Shape, Store, kind_named
from aegis_replication.crdt.maps import ORMap
from aegis_replication.crdt.replica import Replica
from aegis_replication.crdt.sequence import List, Sequence, Text
from aegis_replication.crdt.values import canonical, thaw
from aegis_replication.vector_clock import Dot
from aegis_replication.vector_clock.codec import checked, open_envelope

type Steps[T] = Generator[int, None, T]
"""Incremental work with a result. Each step handles up to STEP_ENTRIES entries and yields 1."""

ENTRIES_PER_STEP: Final = 64
_ITEMS_PER_SORT_STEP: Final = 2048
_INDEXED_DOTS_MAX: Final = 1024  # of a delta that is merged in one step


def batches[T](items: Iterable[T], size: int = ENTRIES_PER_STEP) -> Iterator[list[T]]:
    """Yield `items` in lists of at most `size`."""
    rest = iter(items)
    while batch := [*islice(rest, size)]:
        yield batch


def state_of(replica: Replica) -> Delta:
    """Return a replica's state without copying it. The result changes with the replica."""
    return Delta.of_parts(type(replica), replica._state_parts())


def emit_markers(root: ORMap, markers: Store) -> Delta:
    """Add the result of `find_markers` to a map, and return the delta."""
    root._invalidate_caches()
    return root._emit(root._store_markers(markers, root._store))


def with_context(replica: Replica, context: CausalContext) -> Replica:
    """Return a replica that takes over the store and the actor of `replica`, with another causal context."""
    return replica._from_parts(replica._state_parts()._replace(context=context), replica.actor)


def with_actor(replica: Replica, actor: str) -> Replica:
    """Return a replica that takes over the state of `replica`, and makes its updates as `actor`."""
    return replica._from_parts(replica._state_parts(), actor)


def decode(encoded: bytes) -> Steps[Delta]:
    """Return `Delta.from_bytes(encoded)`."""
    name, body = open_envelope(encoded)
    kind = kind_named(name)
    whole = checked(name, body, lambda body: read_body(kind, [*body[:3], [], *body[4:]]))
    read = partial(read_store, kind, actors=body[1], seen=whole.context)
    parts = _split_rows(kind, body[3])
    while (rows := checked(name, parts, lambda parts: next(parts, None))) is not None:
        merge_stores(whole.store, checked(name, rows, read))
        yield 1 if kind.SHAPE is Shape.FIELDS else 4
    return Delta.of_parts(kind, whole)


def _split_rows(kind: type[Kind], rows: Any) -> Iterator[Any]:
    """Yield an encoded store in parts, each with at most one field of each map."""
    if type(rows) is not list:
        raise TypeError("the entries are not a list")
    if kind.SHAPE is Shape.FIELDS:
        for name, key, child in rows:
            yield from ([[name, key, part]] for part in _split_rows(kind_named(name), child))
    else:
        yield from batches(rows) if kind.SHAPE is Shape.MAP else [rows]


def merge_stores(store: Store, other: Store) -> None:
    """Add the entries of `other` to `store`. No payload is a dict."""
    for key, below in other.items():
        if type(below) is dict:
            merge_stores(store.setdefault(key, {}), below)
        else:
            store[key] = below


def merge(replica: Replica, delta: Delta) -> Steps[None]:
    """Merge a delta without a stable cut into a replica without subscribers. An error changes nothing."""
    kind, store, dot_count = type(replica), replica._store, len(delta.context)
    if dot_count <= _INDEXED_DOTS_MAX and kind.SHAPE is Shape.FUN:
        replica.merge(delta)
        return
    is_small = dot_count <= _INDEXED_DOTS_MAX and replica._is_small(delta.context)
    if is_small and replica._index is None:
        index: dict[Dot, Any] = {}
        for batch in batches(kernel.locations(kind, store)):
            index.update(batch)
            yield 1
        replica._index = index
    if is_small:
        replica.merge(delta)
        return
    require_same(kind, replica._settings, delta.kind, delta.settings)
    replica._check_actor(delta.context)
    found = yield from _changes(kind, store, replica._context, delta.store, delta.context)
    replica._index = None
    for changes in found:
        kernel.apply(kind, store, changes)
        replica._update_caches(changes, NOTHING)
        if isinstance(replica, ORMap):
            replica._release_empty_fields(changes)
        yield 1
    replica._context.merge(delta.context)
    replica._update_caches({}, delta.context)


def _changes(
    kind: type[Kind], mine: Store, my_context: CausalContext, theirs: Store, their_context: CausalContext
) -> Steps[list[Changes]]:
    """Return the result of `kernel.changes` in small parts."""
    found: list[Changes] = []
    for keys in batches(theirs | mine):
        if kind.SHAPE is Shape.FIELDS:
            for field in keys:
                own, other = mine.get(field, {}), theirs.get(field, {})
                below = yield from _changes(kind_named(field[0]), own, my_context, other, their_context)
                found += [{field: each} for each in below]
        else:
            own, other = ({key: side[key] for key in keys if key in side} for side in (mine, theirs))
            if changes := kernel.changes(kind, own, my_context, other, their_context):
                found.append(changes)
        yield 1
    return found


def live_dots(kind: type[Kind], store: Store) -> Steps[CausalContext]:
    """Return the dots of all entries."""
    dots = CausalContext()
    for batch in batches((yield from _sorted(kernel.entries(kind, store)))):
        for (actor, number), extent in batch:
            dots.add_run(actor, number, number + extent - 1)
        yield 1
    return dots


def value(replica: Replica) -> Steps[Any]:
    """Return `replica.value()`."""
    if isinstance(replica, ORMap):
        return (yield from _map_value(replica))
    if isinstance(replica, Sequence):
        yield from (1 for _ in batches(replica.prepare(), 16))
    result: Any
    if isinstance(replica, List):
        result = []
        for elements in batches(chain.from_iterable(replica._chunks())):
            result += map(thaw, elements)
            yield 1
    elif isinstance(replica, Text):
        parts = []
        for chunks in batches(replica._chunks(), 16):
            parts += chunks
            yield 1
        result = "".join(parts)
    elif isinstance(replica, ResettableCounter):
        result = 0
        for batch in batches(replica._store.items()):
            result += net(dict(batch))
            yield 1
    elif replica.SHAPE is Shape.MAP:
        window = type(replica)()
        result = window.value()
        for batch in batches(replica._store.items()):
            window._store = dict(batch)
            result.update(window.value())
            yield 1
    else:
        result = replica.value()
    return result


def _map_value(replica: ORMap) -> Steps[dict[Any, Any]]:
    """Return the value of an ORMap."""
    found: dict[Any, dict[str, Any]] = {}
    for name, key in [*replica._store]:
        if (content := (yield from field_value(replica, name, key))) is not kernel.GONE:
            found.setdefault(key, {})[name] = content
        yield 1
    result = {}
    for keys in batches((yield from sorted_keys(found))):
        for key in keys:
            by_type = found.pop(key)
            result[key] = dict(sorted(by_type.items())) if len(by_type) > 1 else by_type.popitem()[1]
        yield 1
    return result


def field_value(replica: ORMap, name: str, key: Any) -> Steps[Any]:
    """Return the value of an existing field of a map, or GONE if the field has no visible content."""
    kind = kind_named(name)
    assert issubclass(kind, Replica), f"{name} has no value"
    view = replica._view((name, key))
    if view is None:  # a view that the map kept for every field would double its memory
        view = kind()
        view._store, view._context = replica._store[name, key], replica._context
    content = yield from value(view)
    is_collection = kind.SHAPE is not Shape.FUN or isinstance(view, Sequence)
    return content if (content if is_collection else view._has_content()) else kernel.GONE


def sorted_keys(keys: Iterable[Any]) -> Steps[Iterator[Any]]:
    """Return an iterator over distinct keys, sorted by their encoding."""
    return (key for _, key in (yield from _sorted((canonical(key), key) for key in keys)))


def _sorted(items: Iterable[Any]) -> Steps[Iterator[Any]]:
    """Return an iterator over `items` in ascending order."""
    runs = []
    for batch in batches(items, _ITEMS_PER_SORT_STEP):
        runs.append(sorted(batch))
        yield 1 + len(batch) // ENTRIES_PER_STEP
    return iter(merge_sorted(*runs))
