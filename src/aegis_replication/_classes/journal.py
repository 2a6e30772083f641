"""The undo journal, which tells what a user's command has changed, and rolls that back if the command raises.

While a command runs, the journal keeps the old value of each key of a dict attribute that the command wrote (or got a
mutable value of), and of each other attribute that it wrote (or got, if its value is mutable). When the command
returns, all these values are settled: checked against their annotation, and replaced by what would come back from a
snapshot. So each state can be saved, and a replica that restores it has the same state.
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import cache
from typing import Any, NamedTuple

from aegis_replication._base.interruptions import raise_unless_repeated
from aegis_replication._classes.containers import ManagedDict, find_unpreserved_type, instead_of
from aegis_replication._classes.ordered_sets import OrderedKeys
from aegis_replication._classes.shapes import Codec
from aegis_replication._keys.instances.classes import IS_OTHER_THREAD

LOG = logging.getLogger("aegis.state_machine")

ABSENT = object()
"""In place of the old value of a key that wasn't there."""


class CallMode(Enum):
    """The kind of call that a user's machine is currently running."""

    NOTHING = 0
    COMMAND = 1
    QUERY = 2


class ReadOnly(TypeError):
    """Something other than a command tried to change the state."""


class Journal:
    """The changes that the running command has made to one machine."""

    __slots__ = ("tracked_dicts", "attributes", "mode", "is_settled")

    def __init__(self) -> None:
        self.mode = CallMode.NOTHING
        self.is_settled = False  # whether the last method that has ended has succeeded, and wasn't undone
        # Attributes that were or may have been changed. The first function of each puts the old value back, the second
        # one settles the new value and returns whether it differs. Then follows the old value, encoded if mutable.
        self.attributes: dict[str, tuple[Callable[[], Any], Callable[[], bool], Any]] = {}
        # Dict attributes of which single keys were or may have been changed.
        self.tracked_dicts: list[TrackedDict] = []

    def require_command(self, what: str) -> None:
        """Raise ReadOnly unless a command is running: nothing else may change `what`."""
        if self.mode is CallMode.QUERY or IS_OTHER_THREAD.get()():
            raise ReadOnly(f"a @query must not change {what}: make it a @command")
        if self.mode is CallMode.NOTHING:
            raise ReadOnly(f"{what} is replicated: change it by a @command that is proposed, not on one replica")

    def require_unchanged(self, query: str) -> None:
        """Raise ReadOnly if `query` changed a value that it got. `undo` can then still undo all changes."""
        if not (self.tracked_dicts or self.attributes):
            self.mode = CallMode.NOTHING
            return
        if self.settle():
            raise ReadOnly(f"{query} is a @query and changed what it got: make it a @command, or change a copy")
        self.end()

    def settle(self) -> bool:
        """Settle all remembered values, and return whether any was changed. `undo` can still undo all changes.

        Raises TypeError for a value of the wrong type.
        """
        is_changed = False
        for changed in self.tracked_dicts:
            is_changed |= changed.settle()
        for _, settle, _ in self.attributes.values():
            is_changed |= settle()
        self.is_settled = True
        return is_changed

    def rollback(self) -> None:
        """Undo all changes, and end."""
        self.undo()
        self.end()

    def undo(self) -> None:
        """Undo all changes. The records stay until `end`."""
        self.is_settled = False
        for changed in self.tracked_dicts:
            changed.undo()
        for undo, _, _ in self.attributes.values():
            undo()

    def removals(self) -> "list[Removal]":
        """Return the keys that the running command has removed from each dict."""
        return [
            Removal(each, list(each.removed_keys), each.insertions, each.insertions_before_removal)
            for each in self.tracked_dicts
            if each.removed_keys and each.insertions is not None
        ]

    def end(self) -> None:
        """Forget all old values: nothing runs any more."""
        for changed in self.tracked_dicts:
            changed.undo_records, changed.removed_keys = {}, {}
            if changed.insertions is not None and len(changed.insertions) > 2 * len(changed):
                changed.insertions = None  # most of its keys are gone, and it would keep them alive
        self.tracked_dicts, self.attributes = [], {}
        self.mode = CallMode.NOTHING


class Removal(NamedTuple):
    """The keys that a command has removed from one dict. A rollback puts them back at the end of the dict."""

    owner: "TrackedDict"
    keys: list[Any]
    insertions: list[Any]  # see TrackedDict
    insertions_before: int  # how many of these preceded the first removal

    @property
    def moved(self) -> tuple[int, list[Any]]:
        """The dict's identity and the keys. Rollbacks for which these are equal leave the same order."""
        return id(self.owner), self.keys

    def restore_order(self) -> None:
        """After the rollback, give the dict the order that it had before the command."""
        ranks = {key: rank for rank, key in enumerate(self.insertions[: self.insertions_before])}
        items = sorted(dict.items(self.owner), key=lambda item: ranks.get(item[0], len(ranks)))
        dict.clear(self.owner)
        dict.update(self.owner, items)
        self.owner.insertions = None


def warn_of_unpreserved_type(where: str, value: Any, *, has_parts: bool) -> None:
    """Log it if a command put a container into attribute `where` of which the state keeps only the members.

    This is no error, since earlier programs, which know no such error, may have carried out the same command.
    """
    if name := find_unpreserved_type(value, has_parts=has_parts):
        _warn_once(where, name)


@cache
def _warn_once(where: str, name: str) -> None:
    """Log the warning once for each attribute and type."""
    LOG.warning("%s was given a %s, which becomes a builtin type after the command: %s", where, name, instead_of(name))


class TrackedDict(ManagedDict):
    """A dict attribute whose values can't change in place. It tells the journal of each key before that changes."""

    __slots__ = (
        "_keys",
        "_name",
        "_value_codec",
        "insertions",
        "insertions_before_removal",
        "journal",
        "removed_keys",
        "undo_records",
    )

    def __init__(self, items: dict[Any, Any], name: str, keys: Codec, values: Codec, journal: Journal) -> None:
        super().__init__(items)
        self._name, self._keys, self._value_codec, self.journal = name, keys, values, journal
        # The `_make_undo_record` of each key before the running command; ABSENT for keys that did not exist.
        self.undo_records: dict[Any, Any] = {}
        # The keys that it removed, each with the very object that was the key: an equal one may be of another type.
        self.removed_keys: dict[Any, Any] = {}
        # The keys in the order of their insertion, including removed ones; the last occurrence of a key counts. A dict
        # doesn't tell where a key was, and `Removal.restore_order` must know. None until a key is removed.
        self.insertions: list[Any] | None = None
        self.insertions_before_removal = 0  # their number when the running command first removed a key

    def touch(self, key: Any) -> None:
        """Save the undo record for `key`, which is about to change. Raises ReadOnly outside a command."""
        if self.journal.mode is not CallMode.COMMAND or IS_OTHER_THREAD.get()():
            self.journal.require_command(self._name)
        self.keep(key)

    def keep(self, key: Any) -> None:
        """Save the undo record for `key`."""
        saved = self.undo_records
        if not saved:
            self.journal.tracked_dicts.append(self)
        if key not in saved:
            saved[key] = self._make_undo_record(dict.__getitem__(self, key)) if key in self else ABSENT

    def settle(self) -> bool:
        """Settle the remembered values; returns whether any was changed."""
        changed = False
        for key, saved in self.undo_records.items():
            if key not in self:  # removed, which only a command can do
                continue
            try:
                if self._normalize_value(key, saved, dict.__getitem__(self, key)):
                    changed = True
            except TypeError as error:
                raise TypeError(f"{self._name}[{key!r}]: {error}") from None
        return changed

    def undo(self) -> None:
        """Undo the changes of the running command."""
        for key, saved in self.undo_records.items():
            if key in self.removed_keys or saved is ABSENT:
                dict.pop(self, key, None)
            else:
                dict.__setitem__(self, key, self._value_from_undo_record(saved))  # which leaves the key as it is
        # The key that was removed last is put back first. So the order is as it was, unless keys behind a removed one
        # stayed. Each of those would have to be put in anew, which takes a second for a million.
        for key, was in reversed(self.removed_keys.items()):
            dict.__setitem__(self, was, self._value_from_undo_record(self.undo_records[key]))
            if self.insertions is not None:
                self.insertions.append(was)

    def _note_removal(self, key: Any, stored_key: Any) -> None:
        """Remember that `key`, which the dict had as `stored_key` before the command, is about to be removed."""
        if not self.removed_keys:
            if self.insertions is None:
                self.insertions = list(dict.keys(self))
            self.insertions_before_removal = len(self.insertions)
        self.removed_keys[key] = stored_key

    def _normalize_key(self, key: Any) -> Any:
        """Return a new key as it would come back from a snapshot.

        Raises TypeError if that one is only equal to `key`, as 1.0 is to 1, and not the same.
        """
        settled = self._keys.normalized(key)
        if settled is not key and (
            type(settled) is not type(self._keys.in_order(key)) or self._keys.encode(settled) != self._keys.encode(key)
        ):
            raise TypeError(f"{self._name}[{key!r}]: this key would come back as {settled!r}")
        if settled != key:
            self.require_findable(settled)
        return settled

    def require_findable(self, key: Any) -> None:
        """Raise TypeError unless a normalized key is equal to its copy. A replica couldn't find its item otherwise."""
        if not key == self._keys.normalized(key):
            raise TypeError(f"{self._name}[{key!r}]: a key must be equal to its copy, and a NaN isn't")

    def _make_undo_record(self, value: Any) -> Any:
        """Return the undo record for `_value_from_undo_record`. An immutable value is its own record."""
        return value

    def encoded(self, saved: Any) -> bytes:
        """Return the bytes of the value that `_make_undo_record` was given."""
        return self._value_codec.encode(saved)

    def stored_key(self, key: Any) -> Any:
        """Return the key of this dict that equals `key`, and may have other bytes."""
        return key if type(key) is self._keys.exact_type is not float else _find_equal_key(self, key)

    def _value_from_undo_record(self, saved: Any) -> Any:
        """Return the value that `_make_undo_record` was given, or an equal one."""
        return saved

    def _normalize_value(self, key: Any, saved: Any, value: Any) -> bool:
        """Settle one value; returns whether it was changed."""
        if value is saved:
            return False
        dict.__setitem__(self, key, self._value_codec.normalized(value))
        return True

    # --- all methods that change a dict ---

    def __setitem__(self, key: Any, value: Any) -> None:
        self.touch(key)
        if key not in self:
            key = self._normalize_key(key)
            if self.insertions is not None:
                self.insertions.append(key)
        dict.__setitem__(self, key, value)

    def __delitem__(self, key: Any) -> None:
        self.pop(key)

    def pop(self, key: Any, *default: Any) -> Any:
        """Remove a key and return its value, as a dict does."""
        self.touch(key)
        if self.undo_records[key] is not ABSENT and key not in self.removed_keys:
            self._note_removal(key, self.stored_key(key))
        return dict.pop(self, key, *default)

    def popitem(self) -> tuple[Any, Any]:
        """Remove and return the last item, as a dict does."""
        for key in reversed(self):
            self.touch(key)
            if self.undo_records[key] is not ABSENT and key not in self.removed_keys:
                self._note_removal(key, key)
            break
        return dict.popitem(self)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value of a key, set to `default` if it is missing, as a dict does."""
        if key not in self:
            self[key] = default
        self.touch(key)
        return dict.__getitem__(self, key)

    def update(self, *others: Any, **named: Any) -> None:
        """Set several keys, as a dict does."""
        for key, value in dict(*others, **named).items():
            self[key] = value

    def __ior__(self, other: Any) -> "TrackedDict":
        self.update(other)
        return self

    def clear(self) -> None:
        """Remove all keys, as a dict does."""
        while self:
            self.popitem()

    # --- methods that return copies ---

    def keys(self) -> Any:
        """Return the keys. Sets made of them have the same order on all replicas."""
        return OrderedKeys(self)

    def copy(self) -> dict[Any, Any]:
        """Return a plain dict with the same items."""
        return dict(self)

    def __or__(self, other: Any) -> Any:
        return dict(self) | other

    def __ror__(self, other: Any) -> Any:
        return other | dict(self)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return dict, (dict(self),)

    @classmethod
    def fromkeys(cls, keys: Iterable[Any], value: Any = None) -> dict[Any, Any]:
        """Return a plain dict, as `dict.fromkeys` does."""
        return dict.fromkeys(keys, value)


def _find_equal_key(keys: dict[Any, Any], key: Any) -> Any:
    """Return the object in `keys` that equals `key`. It may be of another type, as 1.0 is equal to 1."""
    asked = _KeyProbe(key)
    try:
        dict.__contains__(keys, asked)
    except Exception as error:  # the key's __eq__ can't compare it with other types
        raise_unless_repeated(error, dict.__contains__, keys, asked)
        return key
    return asked.matched_key


class _KeyProbe:
    """Stands for a key in a look-up, and notes in `met` which key of the dict it was equal to."""

    __slots__ = ("key", "matched_key")

    def __init__(self, key: Any) -> None:
        self.key = self.matched_key = key

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, other: object) -> bool:
        if self.key != other:
            return False
        self.matched_key = other
        return True


class TrackedDictOfMutables(TrackedDict):
    """A dict attribute whose values can change in place. So each value that is handed out may have been changed.

    It has an `__iter__` of its own, since C code otherwise copies a dict subclass without calling its methods.
    """

    __slots__ = ()

    def _make_undo_record(self, value: Any) -> Any:
        """Return the value, to recognise it, and its bytes."""
        return value, self._value_codec.encode(value)

    def encoded(self, saved: Any) -> bytes:
        """Return the bytes of the value that `_make_undo_record` was given."""
        data: bytes = saved[1]
        return data

    def _value_from_undo_record(self, saved: Any) -> Any:
        """Return a value equal to the one that `_make_undo_record` was given."""
        return self._value_codec.decode_for_state(saved[1])

    def _normalize_value(self, key: Any, saved: Any, value: Any) -> bool:
        """Settle one value; returns whether it was changed."""
        encoded = self._value_codec.encode(value)
        # The value is replaced even if its encoding is unchanged, because unequal values may have equal bytes.
        dict.__setitem__(self, key, self._value_codec.decode_stable(encoded))
        if saved is not ABSENT and value is saved[0] and encoded == saved[1]:
            return False
        warn_of_unpreserved_type(self._name, value, has_parts=self._value_codec.shape.has_parts)
        return True

    def _track_access(self, key: Any) -> None:
        """Save the undo record for a value that a command or query is about to access."""
        if self.journal.mode is not CallMode.NOTHING:
            self.keep(key)

    def __getitem__(self, key: Any) -> Any:
        if key in self:
            self._track_access(key)
        return dict.__getitem__(self, key)

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the value of a key, or `default`, as a dict does."""
        return self[key] if key in self else default  # noqa: SIM401 - this is `get`

    def __iter__(self) -> Iterator[Any]:
        return dict.__iter__(self)

    def values(self) -> Any:
        """Return all values, as a dict does."""
        self._track_access_to_all()
        return dict.values(self)

    def items(self) -> Any:
        """Return all items, as a dict does."""
        self._track_access_to_all()
        return dict.items(self)

    def _track_access_to_all(self) -> None:
        """Save the undo record for every value, because a command or query is about to access all of them."""
        for key in self:
            self._track_access(key)
