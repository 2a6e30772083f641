"""The instances of one class in one group.

Each instance has a row in an ordered store: its encoded state and the number of its commands. A command decodes and
rewrites a small instance. A larger one becomes *resident*: it stays decoded, its row has an empty value, and a command
costs only what it touches. Which instances are resident follows from the log, and is part of each snapshot.
"""

from collections.abc import Collection, Iterator
from functools import lru_cache
from itertools import accumulate, chain, islice
from typing import Any, Final, NamedTuple, TypeAlias

from aegis_replication.state_machine._instances.classes import Instance, InstanceClass
from aegis_replication.state_machine._instances.messages import CallInstance, InstanceCommand, ListInstances
from aegis_replication.state_machine.base import Failure, Steps
from aegis_replication.state_machine.commands import REPLY_BYTES_MAX, KeyValue, Page
from aegis_replication.state_machine.store import OrderedStore, copy_items

_DECODE_CACHE_ROWS_MAX: Final = 8
_BYTES_PER_KEY: Final = 64
"""Decoding or encoding this many bytes counts as one key of a step."""

DeferredCommand: TypeAlias = tuple[int, InstanceCommand]
"""The time in ms and the command that a recovery found in the log, but couldn't run without the class."""


class ResidencyLimits(NamedTuple):
    """The limits that decide which instances are resident. They affect snapshots, but never results or digests."""

    small_bytes: int = 1024  # a command makes a larger instance resident
    active_max: int = 128  # beyond this number of residents, the least recently written one returns to its row
    row_bytes_max: int = 1024 * 1024  # a larger instance stays resident, because a row is decoded in one step


class InstanceTable:
    """The rows and residents of one class. Without `cls`, the table can only be restored, split and frozen."""

    def __init__(
        self,
        rows: OrderedStore,
        cls: InstanceClass | None,
        residency: ResidencyLimits,
        attribute_names: Collection[str] = (),
    ) -> None:
        self.rows, self.cls, self.residency = rows, cls, residency
        self.attribute_names = tuple(attribute_names if cls is None else cls.attribute_names)
        # The residents. Invariant: exactly their rows have empty values.
        self.active: dict[bytes, Instance] = {}  # the least recently written first
        self.oversized: dict[bytes, Instance] = {}
        self.deferred_commands: list[DeferredCommand] = []
        self.work = 0  # since the caller last reset it, in keys as Steps count them
        # Queries can't make an instance resident. Their cache is keyed by the row's bytes, so it is never stale.
        self._decode_cached = None if cls is None else lru_cache(_DECODE_CACHE_ROWS_MAX)(cls.decode_row)

    @property
    def is_empty(self) -> bool:
        """Whether the table has neither instances nor deferred commands."""
        return not (len(self.rows) or self.deferred_commands)

    def residents(self) -> Iterator[tuple[bytes, Instance]]:
        """Iterate over the keys and states of the residents."""
        return chain(self.oversized.items(), self.active.items())

    # --- commands ---

    def apply(self, now_ms: int, command: InstanceCommand) -> Any:
        """Run a command at the time `now_ms`, and return its result."""
        self.work += 1
        if isinstance(command, CallInstance):
            return self._run_command(command.key, command.call, now_ms)
        self._pop_resident(command.key)
        return self.rows.delete(command.key) is not None

    def _run_command(self, key: bytes, call: bytes, now_ms: int) -> Any:
        """Run a user's command. If the first command of an instance fails, the instance isn't created."""
        cls = self.cls
        assert cls is not None, "a command for a table without its class"
        row, count = (self.rows.get(key) or (b"", 0))[:2]
        is_resident = count and not row
        instance = self._resident_state(key) if is_resident else cls.decode_row(row) if row else cls.create()
        if now_ms > instance.clock_ms:  # the clock of a shard that was split off may be behind its parent's
            instance.clock_ms = now_ms
        result = cls.run_command(instance, count + 1, call)
        if not count and type(result) is Failure:
            return result
        # A failed command is stored too: its rollback may reorder a dict, and rows must behave like residents.
        if not is_resident and len(row) <= self.residency.small_bytes:
            row = cls.encode_row(instance)
        row_bytes = len(row)
        self.work += row_bytes // _BYTES_PER_KEY
        if is_resident or row_bytes > self.residency.small_bytes:
            self._activate(cls, key, instance)
            row = b""
        self.rows.put(key, (row, count + 1))
        return result

    def _resident_state(self, key: bytes) -> Instance:
        """Return the state of a resident."""
        return self.active.get(key) or self.oversized[key]

    def _pop_resident(self, key: bytes) -> None:
        """Remove `key` from the residents, if it is among them."""
        self.active.pop(key, None)
        self.oversized.pop(key, None)

    def _activate(self, cls: InstanceClass, key: bytes, instance: Instance) -> None:
        """Make `instance` the most recently written resident, and evict another one if there are too many."""
        self._pop_resident(key)
        self.active[key] = instance
        if len(self.active) > self.residency.active_max:
            self._evict(cls, next(iter(self.active)))

    def _evict(self, cls: InstanceClass, key: bytes) -> None:
        """Write an active resident back to its row, unless it is too large for a row."""
        instance, item = self.active.pop(key), self.rows.get(key)
        assert item is not None, f"resident {key!r:.80} has no row"
        size = 0
        for size in accumulate(len(part) for _, part in cls.encode_parts(instance)):
            if size > self.residency.row_bytes_max:
                self.oversized[key] = instance
                break
        else:
            self.rows.put(key, (cls.encode_row(instance), item[1]))
        self.work += size // _BYTES_PER_KEY

    def absorb(self, source: "InstanceTable") -> Steps:
        """Add the instances of a table with other keys, in steps."""
        yield from copy_items(source.rows, self.rows)
        self.attribute_names = tuple(dict.fromkeys(self.attribute_names + source.attribute_names))
        self.active |= source.active
        self.oversized |= source.oversized
        self.deferred_commands += source.deferred_commands
        while self.cls is not None and len(self.active) > self.residency.active_max:
            self._evict(self.cls, next(iter(self.active)))
            work, self.work = self.work, 0
            yield work

    # --- queries ---

    def find(self, key: bytes) -> tuple[Instance, int] | None:
        """Return an instance for a query, and the number of its commands. Return None if it is absent."""
        assert self._decode_cached is not None, "a query for a table without its class"
        item = self.rows.get(key)
        if item is None:
            return None
        return self._decode_cached(item[0]) if item[0] else self._resident_state(key), item[1]

    def list_keys(self, query: ListInstances) -> Page:
        """Return a page of keys. Values count toward its size, because a store on disk has to read them."""
        items: list[KeyValue] = []
        size = 0
        for key, item in islice(self.rows.items(query.start, query.end), query.limit + 1):
            if len(items) == query.limit or size >= REPLY_BYTES_MAX:
                return Page(tuple(items), items[-1].key + b"\0")
            items.append(KeyValue(key, b"", 0))
            size += len(key) + len(item[0])
        return Page(tuple(items), None)
