"""Checks what clients are told. Each key holds the list of the calls that have written it, so no model is needed."""

from collections import Counter
from collections.abc import Iterable, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Final, TypeAlias

from aegis_replication.errors import InvariantBroken

KEYS: Final = tuple("abcdefghijkl")
NOTE_KEYS: Final = dict(zip(KEYS, reversed(KEYS), strict=True))
"""For each key, the key under which an engine stores its note. That often belongs to another shard."""

Rows: TypeAlias = dict[str, tuple[int, ...]]
"""For each key, the numbers of the calls that have written it, in order."""


class History:
    """The writes of all clients, and the longest list that each key has shown."""

    def __init__(self) -> None:
        self._rows: Rows = dict.fromkeys(KEYS, ())
        self._written: list[set[str]] = []  # the keys that each call may write, by its number
        self._atomic: set[int] = set()
        self._misrouted: set[int] = set()
        self._migrations: set[int] = set()

    def new_call(self, keys: Iterable[str], *, is_atomic: bool) -> int:
        """Return the number of a new write of `keys`."""
        call = len(self._written)
        self._written.append(set(keys))
        if is_atomic:
            self._atomic.add(call)
        return call

    def new_misrouted_call(self) -> int:
        """Return the number of a write that its shard must refuse as a whole."""
        self._misrouted.add(call := self.new_call((), is_atomic=False))
        return call

    def new_migration(self, keys: Iterable[str] = KEYS) -> int:
        """Return the number of a new write of `keys` and their notes."""
        self._migrations.add(call := self.new_call(keys, is_atomic=False))
        return call

    def on_aborted(self, call: int) -> None:
        """Note that a client was told that `call` has no effect."""
        self._written[call].clear()

    def lengths(self, keys: Iterable[str]) -> dict[str, int]:
        """Return how many writes of each key a request that begins now must see."""
        return {key: len(self._rows[key]) for key in keys}

    def on_read(self, rows: Rows, lengths: Mapping[str, int], who: str) -> None:
        """Check the answer to a request for the keys of `lengths`."""
        if foreign := sorted(rows.keys() - lengths.keys()):
            raise InvariantBroken("a shard shows only its keys", f"{who} has {foreign} beside {[*lengths]}")
        for key, length in lengths.items():
            calls, known = rows.get(key, ()), self._rows[key]
            detail = f"{who} has {key} = {calls}, after {known}"
            if len(set(calls)) < len(calls):
                raise InvariantBroken("each call takes effect once", detail)
            if len(calls) < length or calls[: len(known)] != known[: len(calls)]:
                raise InvariantBroken("each answer is exact", detail)
            if self._misrouted.intersection(calls):
                raise InvariantBroken("a misrouted request is never applied", detail)
            if any(key not in self._written[call] for call in calls):
                raise InvariantBroken("an aborted call has no effect", detail)
            self._rows[key] = max(known, calls, key=len)

    def on_written(self, call: int, rows: Rows, lengths: Mapping[str, int], who: str) -> None:
        """Check the answer to a write of the keys of `lengths`."""
        self.on_read(rows, lengths, who)
        if any(rows.get(key, ())[-1:] != (call,) for key in lengths):
            raise InvariantBroken("each answer is exact", f"{who} has {rows} as the result of call {call}")

    def check_notes(self, notes: Counter[str]) -> None:
        """Check the sums of all shards' notes. All keys must have been read at rest."""
        for key, calls in self._rows.items():
            if (found := notes[NOTE_KEYS[key]]) != (expected := len(self._migrations.intersection(calls))):
                detail = f"the notes of {key} count {found} of its {expected} migrations"
                raise InvariantBroken("misplaced data stays in exactly one half", detail)

    def check_transactions(self) -> None:
        """Check that the atomic calls are whole, and fit one serial order. All keys must have been read at rest."""
        order: TopologicalSorter[int] = TopologicalSorter()
        for key, calls in self._rows.items():
            atomic = [call for call in calls if call in self._atomic]
            for call in atomic:
                if missed := sorted(other for other in self._written[call] if call not in self._rows[other]):
                    raise InvariantBroken("transactions are atomic", f"call {call} is in {key}, but not in {missed}")
            for earlier, later in pairwise(atomic):
                order.add(later, earlier)
        try:
            order.prepare()
        except CycleError as error:
            raise InvariantBroken("transactions fit one order", f"calls {error.args[1]} form a cycle") from None
