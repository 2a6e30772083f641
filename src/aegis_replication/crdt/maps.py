"""How are values kept under keys? Maps: the last write per key, or a replicated object per key, removed by reset."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from reprlib import repr as shortened
from typing import Any, ClassVar, TypeVar
from weakref import WeakValueDictionary

from aegis_replication.crdt import kernel
from aegis_replication.crdt.delta import Delta, Round
from aegis_replication.crdt.kernel import KINDS, CausalContext, Changes, Shape, Store, kind_named
from aegis_replication.crdt.registers import latest_write, next_stamp, plain_write
from aegis_replication.crdt.renaming import Retired
from aegis_replication.crdt.replica import Replica
from aegis_replication.crdt.timestamped import TimestampedReplica
from aegis_replication.crdt.values import Key, Stamp, canonical, checked_key, freeze, stamp_of, thaw
from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock import Dot
from aegis_replication.vector_clock.codec import count

R = TypeVar("R", bound=Replica)


class LWWMap(TimestampedReplica):
    """A map in which the last write or removal of each key wins. A local write always takes effect.

    If the later of two concurrent writes is to win, pass `clock=time.time` or give each write a timestamp.

    A remove leaves its stamp behind, so that an older write that comes later does not undo it; `collect` drops it. Of a
    set and a remove with equal stamps the set counts.
    """

    __slots__ = ()
    NAME: ClassVar[str] = "LWWMap"
    SHAPE: ClassVar[Shape] = Shape.MAP

    def set(self, key: Any, value: Any, timestamp: Stamp | None = None) -> Delta:
        if type(key) is not str or not key.isascii():
            key = checked_key(key)
        if type(value) is not str or not value.isascii():
            value = freeze(value)
        stamp = (timestamp, 0) if type(timestamp) is int and 0 <= timestamp < 2**63 else self._stamp_for(timestamp)
        old = self._store.get(key)
        if old is None:
            dot = self._mint()
            leaf = self._store[key] = {dot: (*stamp, value)}
            return self._emit({key: leaf})
        return self._write(key, old, stamp, (value,))

    def update(self, values: Mapping[Any, Any], timestamp: Stamp | None = None) -> Delta:
        """Sets them all, in one delta: faster than one by one."""
        if not isinstance(values, Mapping):
            raise InvalidArgument(f"values {shortened(values)}: give a dict of keys and values")
        stamp, store = self._stamp_for(timestamp), self._store
        kept = {checked_key(key): freeze(value) for key, value in values.items()}
        if not kept:
            return self._emit({})
        actor, number = self._mint(len(kept))
        fragment: Store = {}
        gone: list[Dot] = []
        for offset, (key, value) in enumerate(kept.items()):
            own = stamp
            if key in store:
                own = next_stamp(stamp, latest_write(store[key])[1][:2])
                gone += store[key]
            fragment[key] = {(actor, number + offset): (*own, value)}
        store.update(fragment)
        return self._emit(fragment, gone)

    def remove(self, key: Any, timestamp: Stamp | None = None) -> Delta:
        """Removes the key; nothing happens if it isn't in."""
        key, stamp = checked_key(key), self._stamp_for(timestamp)
        old = self._store.get(key)
        if old is None or len(latest_write(old)[1]) == 2:
            return self._emit({})
        return self._write(key, old, stamp, ())

    def set_if_newer(self, key: Any, value: Any, timestamp: Stamp) -> Delta:
        """Sets the value with exactly this timestamp, unless the stored write is as new: for writes made elsewhere."""
        return self._write_if_newer(checked_key(key), stamp_of(timestamp), (freeze(value),))

    def remove_if_newer(self, key: Any, timestamp: Stamp) -> Delta:
        """The same for a remove; it also keeps out older writes that come later."""
        return self._write_if_newer(checked_key(key), stamp_of(timestamp), ())

    def get(self, key: Any, default: Any = None) -> Any:
        leaf = self._store.get(checked_key(key))
        write: tuple[Any, ...] = latest_write(leaf)[1] if leaf else ()
        return thaw(write[2]) if len(write) > 2 else default

    def value(self) -> dict[Any, Any]:
        return {key: thaw(write[2]) for key, write in self._writes() if len(write) == 3}

    def keys(self) -> list[Any]:
        """The keys in the order of their bytes."""
        return sorted((key for key, write in self._writes() if len(write) == 3), key=canonical)

    def items(self) -> list[tuple[Any, Any]]:
        return [(key, self.get(key)) for key in self.keys()]

    def __getitem__(self, key: Any) -> Any:
        if key not in self:
            raise KeyError(key)
        return self.get(key)

    def __contains__(self, key: object) -> bool:
        leaf = self._store.get(checked_key(key))
        return leaf is not None and len(latest_write(leaf)[1]) == 3

    def __iter__(self) -> Iterator[Any]:
        return iter(self.keys())

    def __len__(self) -> int:
        return sum(len(write) == 3 for _, write in self._writes())

    @classmethod
    def has_content(cls, store: Store) -> bool:
        return any(len(latest_write(leaf)[1]) == 3 for leaf in store.values())

    @staticmethod
    def plain_payload(payload: Any) -> Any:
        return plain_write(payload)

    @staticmethod
    def read_payload(plain: Any) -> tuple[Any, ...]:
        timestamp, logical, *value = plain
        if len(value) > 1:
            raise InvalidArgument(f"write {plain!r}: timestamp, logical tick and at most one value expected")
        return count(timestamp, "timestamp"), count(logical, "logical"), *map(freeze, value)

    @classmethod
    def collect_store(cls, store: Store, cut: CausalContext) -> int:
        """A stable remove goes together with the writes that it beat, all of which every replica has seen."""
        gone_count = 0
        for key, leaf in [*store.items()]:
            dot, write = latest_write(leaf)
            if len(write) == 2 and dot in cut:
                gone_count += len(leaf)
                del store[key]
        return gone_count

    def _writes(self) -> Iterator[tuple[Key, Any]]:
        for key, leaf in self._store.items():
            yield key, latest_write(leaf)[1]

    def _write_if_newer(self, key: Key, stamp: tuple[int, int], value: tuple[Any, ...]) -> Delta:
        old = self._store.get(key)
        if old is None:
            dot = self._mint()
            leaf = self._store[key] = {dot: (*stamp, *value)}
            return self._emit({key: leaf})
        return self._emit({}) if stamp <= latest_write(old)[1][:2] else self._write(key, old, stamp, value)

    def _write(self, key: Key, old: Store, wanted: tuple[int, int], value: tuple[Any, ...]) -> Delta:
        stored = next(iter(old.values()))[:2] if len(old) == 1 else latest_write(old)[1][:2]
        dot = self._mint()
        leaf = self._store[key] = {dot: (*next_stamp(wanted, stored), *value)}
        return self._emit({key: leaf}, old)


class ORMap(TimestampedReplica):
    """A replicated object per key, maps included. Removing a key resets what is in it, as far as it was seen.

    So what is written beside a remove stays, alone. A key is there as long as there is something to see in it. Objects
    of two types under one key are two fields, so a change of type can't spoil a merge.

    Each LWWRegister and LWWMap in the map uses the map's `clock`.
    """

    __slots__ = ("_resting", "_views")
    NAME: ClassVar[str] = "ORMap"
    SHAPE: ClassVar[Shape] = Shape.FIELDS

    def at(self, key: Any, kind: type[R]) -> R:
        """The object of that type under `key`, to read and to change; its changes return the whole map's deltas."""
        if not getattr(kind, "NAME", "") or not kind.IS_RESETTABLE:
            raise InvalidArgument(
                f"{getattr(kind, '__name__', kind)} can't stand in a map, since removing a key resets it: for counters "
                "take ResettableCounter, for sets ORSet"
            )
        field = (kind.NAME, checked_key(key))
        view = self._view(field)
        if view is None:
            view = kind.__new__(kind)
            view._actor = self._actor
            view._begin(self._store.setdefault(field, {}), self._context, self._stable, None)
            view._rounds, view._parent, view._field = self._rounds, self, field
            if isinstance(view, TimestampedReplica):
                view._clock = self._clock
            self._views[field] = view
        self._keep(field)
        assert isinstance(view, kind), f"the view of {field} is a {type(view).__name__}"
        return view

    def get(self, key: Any, kind: type[Replica], default: Any = None) -> Any:
        """The plain value under `key`, if something of that type is in it."""
        field = (kind.NAME, checked_key(key))
        return self.at(key, kind).value() if self._has(field) else default

    def remove(self, key: Any, kind: type[Replica] | None = None, *, context: CausalContext | None = None) -> Delta:
        """Resets what is under `key` (of one type, or of all), as far as it was seen or read."""
        if context is not None:
            context = self._check_read(context)
        fields = [field for field in self._fields(key) if kind is None or field[0] == kind.NAME]
        gone: list[Dot] = []
        for field in fields:
            gone += _reset(kind_named(field[0]), self._store[field], context)
            if (view := self._view(field)) is not None:
                view._forget_caches()
        view = None  # held by nobody here any more
        delta = self._emit({field: {} for field in fields}, gone)
        self._rest(fields)
        return delta

    def value(self) -> dict[Any, Any]:
        """Key -> plain value. A key with objects of several types has a dict: type's name -> value."""
        found: dict[Any, dict[str, Any]] = {}
        for field in [*self._store]:
            if self._has(field):
                found.setdefault(field[1], {})[field[0]] = self._value(field)
        return {
            key: dict(sorted(found[key].items())) if len(found[key]) > 1 else next(iter(found[key].values()))
            for key in sorted(found, key=canonical)
        }

    def keys(self) -> list[Any]:
        """The keys in the order of their bytes."""
        return sorted({field[1] for field in self._store if self._has(field)}, key=canonical)

    def prepare(self, context: CausalContext | None = None) -> Iterator[None]:
        """Prepare all objects in the map for a read."""
        for name, key in [*self._store]:
            if issubclass(kind := kind_named(name), Replica):
                yield from self.at(key, kind).prepare()
            yield

    def has_field(self, key: Any, kind: type[Replica]) -> bool:
        """Return whether the map keeps an object of that type under `key`, be it one that shows nothing."""
        return (kind.NAME, checked_key(key)) in self._store

    def release(self, key: Any) -> None:
        """Free the objects under `key` that are empty, unless somebody holds them."""
        self._rest(self._fields(key))

    def kinds(self, key: Any) -> list[type[Replica]]:
        """The types of what is under `key`, by name."""
        found = sorted(field[0] for field in self._fields(key) if self._has(field))
        return [kind for name in found if issubclass(kind := kind_named(name), Replica)]

    def __contains__(self, key: object) -> bool:
        return bool(self.kinds(key))

    def __iter__(self) -> Iterator[Any]:
        return iter(self.keys())

    def __len__(self) -> int:
        return len(self.keys())

    @classmethod
    def has_content(cls, store: Store) -> bool:
        return any(kind_named(field[0]).has_content(child) for field, child in store.items())

    @classmethod
    def collect_store(cls, store: Store, cut: CausalContext) -> int:
        return sum(kind_named(field[0]).collect_store(child, cut) for field, child in store.items())

    def _collect(self, cut: CausalContext, retired: tuple[Retired, ...]) -> int:
        gone = super()._collect(cut, retired)
        self._rest([*self._store])
        return gone

    def _fields(self, key: Any) -> list[Any]:
        """What stands under `key`, whether or not there is anything to see in it."""
        key = checked_key(key)
        return [field for name in KINDS if (field := (name, key)) in self._store]

    def _view(self, field: Any) -> Replica | None:
        """The object of a field, if there is one."""
        view = self._views.get(field)
        return self._resting.get(field) if view is None else view

    def _rest(self, fields: Iterable[Any]) -> None:
        """Of these fields, the empty ones go, unless somebody holds their object."""
        for field in fields:
            if kernel.is_empty(kind_named(field[0]), self._store[field]):
                if field in self._views and not self._views[field]._watchers:
                    self._resting[field] = self._views.pop(field)
                if self._view(field) is None:
                    del self._store[field]

    def _keep(self, field: Any) -> None:
        """Its object is needed (again), whoever holds it."""
        if field in self._resting:
            self._views[field] = self._resting.pop(field)

    def _emit(self, fragment: Store, gone: Collection[Dot] = (), round: Round | None = None) -> Delta:
        for field, below in fragment.items():
            if below:
                self._keep(field)
        return super()._emit(fragment, gone, round)

    def _begin(self, store: Store, context: CausalContext, stable: CausalContext, settings: Any) -> None:
        super()._begin(store, context, stable, settings)
        # Field -> its object, made when it is first asked for, so that all hold the same. Kept until the field is
        # emptied; then it rests, for as long as somebody else holds it.
        self._views: dict[Any, Replica] = {}
        self._resting: WeakValueDictionary[Any, Replica] = WeakValueDictionary()

    def _has(self, field: Any) -> bool:
        return field in self._store and kind_named(field[0]).has_content(self._store[field])

    def _value(self, field: Any) -> Any:
        kind = kind_named(field[0])
        assert issubclass(kind, Replica), f"{kind.NAME} has no value"
        return self.at(field[1], kind).value()

    def _keys(self, found: Changes) -> tuple[Any, ...]:
        return tuple(dict.fromkeys(field[1] for field in found))

    def _forget_caches(self) -> None:
        for view in [*self._views.values(), *self._resting.values()]:
            view._forget_caches()

    def _notify_merged(self, found: Changes, other: "Replica | Delta") -> None:
        super()._notify_merged(found, other)
        for field, below in found.items():
            if (view := self._view(field)) is not None:
                view._notify_merged(below, other)
        view = None  # held by nobody here any more
        self._rest(found)


def _reset(kind: type[kernel.Kind], store: Store, context: CausalContext | None) -> list[Dot]:
    """Takes the observed dots out of the store, in place."""
    gone = [
        (actor, number + offset)
        for (actor, number), extent in kernel.entries(kind, store)
        if actor and (context is None or (actor, number) in context)
        for offset in range(extent)
    ]
    if context is None:
        kernel.cleared(kind, store)
    else:
        found = kernel.changes(kind, store, kernel.CausalContext(), {}, kernel.CausalContext.of(gone))
        kernel.apply(kind, store, found)
    return gone
