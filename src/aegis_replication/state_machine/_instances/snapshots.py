"""The pieces that hold one table of instances in a snapshot: a head, deferred commands, residents, then rows."""

from collections.abc import Generator, Iterable, Iterator
from itertools import chain
from typing import Any, Final

import msgspec

from aegis_replication.errors import ProtocolError
from aegis_replication.state_machine._instances.classes import EncodedParts, Instance, InstanceClass
from aegis_replication.state_machine._instances.table import DeferredCommand, InstanceTable
from aegis_replication.state_machine._references import decode_reference
from aegis_replication.state_machine.base import STEP_KEYS, Steps
from aegis_replication.state_machine.store import Cut, OrderedStore, Row

_PIECE_BYTES: Final = 128 * 1024
"""The size of a piece of rows. Replicated state depends on it: never change it."""

_COMPARISON_PIECE_BYTES: Final = 4 * 1024
"""How many bytes of rows a comparison reads at once. The digest doesn't depend on it."""

_ABSENT_PARTS: Final = [b"\x90", b"\x90"]
"""The parts of an attribute that a resident lacks. No value has them, and earlier releases treat them as no parts."""


class TableHead(msgspec.Struct, frozen=True, array_like=True):
    """The first piece of a table."""

    class_name: str
    attribute_names: tuple[str, ...]
    deferred: int
    oversized: int
    active: int
    rows: int


_encode = msgspec.msgpack.Encoder().encode
decode_head = msgspec.msgpack.Decoder(TableHead).decode
_DEFERRED_DECODER: Final[msgspec.msgpack.Decoder[DeferredCommand]] = msgspec.msgpack.Decoder(DeferredCommand)
_RESIDENT_DECODER: Final = msgspec.msgpack.Decoder(tuple[bytes, int])  # key, clock_ms; its parts and a nil follow
_PART_DECODER: Final[msgspec.msgpack.Decoder[tuple[str, bytes] | None]] = msgspec.msgpack.Decoder(
    tuple[str, bytes] | None
)
_ROWS_DECODER: Final[msgspec.msgpack.Decoder[list[Row]]] = msgspec.msgpack.Decoder(list[tuple[bytes, bytes, int]])


def freeze_table(name: str, table: InstanceTable) -> Iterator[bytes]:
    """Return the pieces of a table as of this call."""
    return chain(_freeze_before_rows(name, table, len(table.rows)), table.rows.freeze(_PIECE_BYTES))


def _freeze_before_rows(name: str, table: InstanceTable, row_count: int) -> Iterator[bytes]:
    """Return the head, the deferred commands and the residents of a table as of this call."""
    counts = (len(table.deferred_commands), len(table.oversized), len(table.active), row_count)
    pieces: list[Iterable[Any]] = [[TableHead(name, table.attribute_names, *counts), *table.deferred_commands]]
    for key, instance in table.residents():
        parts = _undecoded_resident_parts(table, instance) if table.cls is None else table.cls.encode_parts(instance)
        pieces += [[(key, instance.clock_ms)], parts, [None]]
    return map(_encode, chain(*pieces))


def _undecoded_resident_parts(table: InstanceTable, instance: Instance) -> EncodedParts:
    """Return the parts of a resident that was restored without its class.

    After a merge, the table may list attributes from a later version of the class than the resident's.
    """
    return ((name, part) for name in table.attribute_names for part in instance.values.get(name, _ABSENT_PARTS))


def comparable_table(cls: InstanceClass, table: InstanceTable) -> Iterator[bytes]:
    """Return the pieces by which replicas compare a table, as of this call.

    Each instance is encoded again, because different versions of the class may have written its row on each replica.
    """

    def normalize(instance: Instance) -> Iterator[Any]:
        """Return the clock of an instance and the attributes that have changed."""
        return chain([instance.clock_ms], cls.encode_parts(instance, omit_initial=True))

    residents = {key: normalize(instance) for key, instance in table.residents()}
    return (
        _encode((cls.kind, row[0], row[2], part))
        for row in chain.from_iterable(table.rows.snapshot(_COMPARISON_PIECE_BYTES))
        for part in (cls.normalize_row(row[1]) if row[1] else residents.pop(row[0]))
    )


def restore_table(table: InstanceTable, head: TableHead, stream: Iterator[bytes]) -> Iterator[None]:
    """Read the pieces after `head` into an empty table, in steps. With the class, run the deferred commands."""
    for count in range(head.deferred):
        table.deferred_commands.append(_DEFERRED_DECODER.decode(next(stream, b"")))
        if not count % STEP_KEYS:
            yield
    for residents, count in ((table.oversized, head.oversized), (table.active, head.active)):
        for _ in range(count):
            key, clock_ms = _RESIDENT_DECODER.decode(next(stream, b""))
            residents[key] = Instance(clock_ms, (yield from _restore_values(table, head, stream)))
    if head.rows > 0:
        yield from _restore_rows(table.rows, head.rows, stream)
    if len(table.rows) != head.rows:
        raise ProtocolError(f"a snapshot of {head.rows} instances of {head.class_name} has {len(table.rows)}")
    if table.cls is not None:
        yield from _run_deferred_commands(table)


def _restore_values(
    table: InstanceTable, head: TableHead, stream: Iterator[bytes]
) -> Generator[None, None, dict[str, Any]]:
    """Read the parts of one resident, and return its values."""
    parts: dict[str, list[bytes]] = {name: [] for name in head.attribute_names}
    while part := _PART_DECODER.decode(next(stream, b"")):
        if part[0] not in parts:
            raise ProtocolError(f"a snapshot of {head.class_name} has a piece of the unlisted attribute {part[0]!r}")
        parts[part[0]].append(part[1])
        yield
    parts = {name: each for name, each in parts.items() if each != _ABSENT_PARTS}
    return parts if table.cls is None else (yield from table.cls.decode_parts(parts))


def _restore_rows(store: OrderedStore, count: int, stream: Iterator[bytes]) -> Iterator[None]:
    """Fill `store` from the next pieces, which hold `count` rows or a reference to them."""
    first = next(stream, b"")
    if reference := decode_reference(first):
        return store.attach(reference)
    return store.restore(_decode_rows(chain([first], stream), count))


def _decode_rows(stream: Iterator[bytes], count: int) -> Iterator[list[Row]]:
    """Yield decoded pieces until they have held `count` rows."""
    while count > 0:
        rows = _ROWS_DECODER.decode(next(stream, b""))
        count -= len(rows)
        yield rows


def _run_deferred_commands(table: InstanceTable) -> Iterator[None]:
    """Run and remove the deferred commands, in steps."""
    for now_ms, command in table.deferred_commands:
        table.apply(now_ms, command)
        if table.work >= STEP_KEYS:
            table.work = 0
            yield
    table.deferred_commands = []


def split_table(name: str, table: InstanceTable, cut: Cut) -> Steps:
    """Remove the instances that `cut` moves. Return them as the pieces of a table, or no pieces if there are none."""
    count = len(table.rows)
    rows = yield from table.rows.split_off(cut, _PIECE_BYTES)
    moved = InstanceTable(table.rows, table.cls, table.residency, table.attribute_names)
    for source, target in ((table.oversized, moved.oversized), (table.active, moved.active)):
        for key in list(filter(cut.moves, source)):
            target[key] = source.pop(key)
    moved.deferred_commands = [each for each in table.deferred_commands if cut.moves(each[1].key)]
    table.deferred_commands = [each for each in table.deferred_commands if not cut.moves(each[1].key)]
    pieces = []
    if rows or moved.deferred_commands:
        for piece in _freeze_before_rows(name, moved, count - len(table.rows)):
            pieces.append(piece)
            yield 1 + len(piece) * STEP_KEYS // _PIECE_BYTES
    return pieces + rows
