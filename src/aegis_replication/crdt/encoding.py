"""The canonical, platform-independent encoding of states and deltas. Newer format versions are rejected."""

from itertools import chain
from typing import Any, NamedTuple

from aegis_replication.crdt.kernel import ANCHOR, CausalContext, Kind, Shape, Store, entries, is_empty, kind_named
from aegis_replication.crdt.renaming import RETIRED, Retired, read_retired
from aegis_replication.crdt.values import canonical, read_key
from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock import VersionVector
from aegis_replication.vector_clock.codec import actor_id, checked, count, open_envelope, pack, unpack

DEPTH_MAX = 64


class Parts(NamedTuple):
    """The components of a state or a delta."""

    settings: Any  # fixed and equal on all replicas, such as a counter's bound
    store: Store
    context: CausalContext
    stable: CausalContext  # the last cut of a garbage collection
    retired: tuple[Retired, ...] = ()  # recent retirements, kept until every replica has applied them


def encode(kind: type[Kind], state: Parts) -> bytes:
    """Encode [settings, actors, context, store, stable(, retired)]. Dots refer to the sorted actors by index."""
    actors = sorted(
        {actor for (actor, _), _ in entries(kind, state.store)}.union(state.context.actors, state.stable.actors)
    )
    places = {actor: place for place, actor in enumerate(actors)}
    body = [
        state.settings,
        actors,
        _encode_context(state.context, places),
        _encode_store(kind, state.store, places),
        _encode_context(state.stable, places),
        *([state.retired] if state.retired else []),
    ]
    return pack(kind.NAME, body)


def decode(kind: type[Kind], encoded: bytes) -> Parts:
    """Decode a state of type `kind`. Raises UndecodableBytes, or IncompatibleVersion for a newer format."""
    return unpack(kind.NAME, encoded, lambda body: read_body(kind, body))


def decode_any(encoded: bytes) -> tuple[type[Kind], Parts]:
    """Decode a state of any type and return its type and components."""
    name, body = open_envelope(encoded)
    kind = kind_named(name)
    return kind, checked(name, body, lambda body: read_body(kind, body))


def _encode_context(context: CausalContext, places: dict[str, int]) -> list[list[int]]:
    return [[places[actor], *chain.from_iterable(context.runs(actor))] for actor in context.actors]


def _encode_store(kind: type[Kind], store: Store, places: dict[str, int]) -> list[Any]:
    if kind.SHAPE is Shape.FUN:
        return _encode_leaf(kind, store, places)
    if kind.SHAPE is Shape.MAP:
        keys = [key for key, leaf in store.items() if leaf]
        if len(keys) > 1:
            keys.sort(key=canonical)
        return [[key, _encode_leaf(kind, store[key], places)] for key in keys]
    fields = sorted((field for field in store if not is_empty(kind_named(field[0]), store[field])), key=canonical)
    return [[*field, _encode_store(kind_named(field[0]), store[field], places)] for field in fields]


def _encode_leaf(kind: type[Kind], leaf: Store, places: dict[str, int]) -> list[Any]:
    body: list[Any] = []
    for dot in sorted(leaf):
        body += (places[dot[0]], dot[1], kind.plain_payload(leaf[dot]))
    return body


def read_body(kind: type[Kind], body: Any) -> Parts:
    """Validate the body of an envelope and return its components."""
    settings, actors, context, store, stable, *rest = body
    if type(actors) is not list or actors != sorted(set(actors)):
        raise InvalidArgument(f"actors {actors!r}: expected a sorted list of names")
    for actor in actors:
        if type(actor) is not str or (actor != ANCHOR[0] and not actor_id(actor)):
            raise InvalidArgument(f"actor {actor!r}: expected text")
    seen = _read_context(context, actors)
    settings, cut = kind.read_settings(settings), _read_context(stable, actors)
    retired = _read_retired(rest, cut)
    if retired and (twice := {each.actor for each in retired}.intersection(actors)):
        raise InvalidArgument(f"retired actors {sorted(twice)} still have dots of their own")
    return Parts(settings, read_store(kind, store, actors, seen), seen, cut, retired)


def _read_retired(rest: list[Any], stable: CausalContext) -> tuple[Retired, ...]:
    if not rest:
        return ()
    (plain,) = rest
    retired = read_retired(plain)
    if not retired or retired[-1].after != stable.highest(RETIRED):
        raise InvalidArgument(f"retirements {plain!r} are inconsistent with the stable cut {stable!r}")
    return retired


def _read_context(body: Any, actors: list[str]) -> CausalContext:
    context = VersionVector()
    for line in body:
        if len(line) < 3 or not len(line) % 2:
            raise InvalidArgument(f"runs {line!r}: expected an actor, followed by pairs of first and last")
        actor = actors[count(line[0])]
        for at in range(1, len(line), 2):
            context.add_run(actor, line[at], line[at + 1])
    return context


def read_store(kind: type[Kind], body: Any, actors: list[str], seen: CausalContext, depth: int = DEPTH_MAX) -> Store:
    """Validate an encoded store, whose dots must be in `seen`, and return it."""
    if kind.SHAPE is Shape.FUN:
        return _read_leaf(kind, body, actors, seen)
    if kind.SHAPE is Shape.MAP:
        leaves = {read_key(plain_key): _read_leaf(kind, leaf, actors, seen) for plain_key, leaf in body}
        return leaves if all(leaves.values()) else {key: leaf for key, leaf in leaves.items() if leaf}
    if not depth:
        raise InvalidArgument(f"maps nested more than {DEPTH_MAX} deep")
    store: Store = {}
    for name, plain_key, child in body:
        below = kind_named(name)
        if not below.IS_RESETTABLE:
            raise InvalidArgument(f"a {name} can't be nested in a map")
        store[name, read_key(plain_key)] = read_store(below, child, actors, seen, depth - 1)
    return store


def _read_leaf(kind: type[Kind], body: Any, actors: list[str], seen: CausalContext) -> Store:
    leaf: Store = {}
    if type(body) is not list or len(body) % 3:
        raise InvalidArgument("entries must be triples of actor, number and payload")
    prefixes, read_payload, extent_of = seen.prefixes, kind.read_payload, kind.extent
    for place, number, plain in zip(body[::3], body[1::3], body[2::3]):
        actor = actors[place if type(place) is int and place >= 0 else count(place)]
        payload = read_payload(plain)
        dot, extent = (actor, number), extent_of(payload)
        # A dot outside its context would be taken for unseen at every join, and could never be removed.
        if not (type(number) is int and 0 < number <= prefixes.get(actor, 0) - extent + 1):
            last = (actor, count(number, least=1) + extent - 1)
            if dot != ANCHOR and (dot not in seen or (extent > 1 and last not in seen)):
                raise InvalidArgument(f"dot {dot} is not in the context")
        leaf[dot] = payload
    return leaf
