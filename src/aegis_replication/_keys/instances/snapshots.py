"""The pieces that hold one table of instances in a snapshot: a head, deferred commands, residents, then rows."""

from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final

import msgspec

from aegis_replication._keys.instances.encoded import (
    CALLS_TOKEN,
    EncodedInstance,
    join_parts,
    parts_of,
    stream_of,
)
from aegis_replication._keys.instances.messages import Meanings
from aegis_replication._keys.instances.table import DeferredCommand, InstanceTable
from aegis_replication.errors import ProtocolError
from aegis_replication.state_machine.base import STEP_KEYS, Steps
from aegis_replication.state_machine.references import decode_reference
from aegis_replication.state_machine.store import Cut, OrderedStore, Row

_PIECE_BYTES: Final = 128 * 1024
"""The size of a piece of rows. Replicated state depends on it: never change it."""

_COMPARISON_PIECE_BYTES: Final = 4 * 1024
"""How many bytes of rows a comparison reads at once. The digest doesn't depend on it."""

_ABSENT_PARTS: Final = [b"\x90", b"\x90"]
"""The parts of an attribute that a resident lacks. No value has them, and earlier releases treat them as no parts."""


class TableHead(msgspec.Struct, frozen=True, array_like=True):
    """The first piece of a table. Empty `meanings` are left out."""

    class_name: str
    attribute_names: tuple[str, ...]
    deferred: int
    oversized: int
    active: int
    rows: int
    meanings: Meanings = {}


class _ResidentHead(msgspec.Struct, frozen=True, array_like=True):
    """The first piece of a resident. CALLS_TOKEN is left out. The parts of its attributes and a nil follow."""

    key: bytes
    clock_ms: int
    token: int = CALLS_TOKEN


_encode = msgspec.msgpack.Encoder().encode
decode_head = msgspec.msgpack.Decoder(TableHead).decode
_DEFERRED_DECODER: Final[msgspec.msgpack.Decoder[DeferredCommand]] = msgspec.msgpack.Decoder(DeferredCommand)
_RESIDENT_DECODER: Final = msgspec.msgpack.Decoder(_ResidentHead)
_PART_DECODER: Final[msgspec.msgpack.Decoder[tuple[str, bytes] | None]] = msgspec.msgpack.Decoder(
    tuple[str, bytes] | None
)
_ROWS_DECODER: Final[msgspec.msgpack.Decoder[list[Row]]] = msgspec.msgpack.Decoder(list[tuple[bytes, bytes, int]])


def freeze_table(name: str, table: InstanceTable) -> Iterator[bytes]:
    """Return the pieces of a table as of this call."""
    return chain(_freeze_before_rows(name, table, len(table.rows)), table.rows.freeze(_PIECE_BYTES))


def _freeze_before_rows(name: str, table: InstanceTable, row_count: int) -> Iterator[bytes]:
    """Return the head, the deferred commands and the residents of a table as of this call."""
    names = tuple(table.attribute_names)
    counts = (len(table.deferred_commands), len(table.oversized), len(table.active), row_count)
    head = (name, names, *counts, table.meanings) if table.meanings else (name, names, *counts)
    pieces: list[Iterable[Any]] = [[head, *table.deferred_commands]]
    for key, instance in table.residents():
        first = (key, instance.clock_ms, instance.token)[: 2 if instance.token == CALLS_TOKEN else 3]
        pieces += [[first], named_parts(instance.copy(), names), [None]]
    return map(_encode, chain(*pieces))


def named_parts(instance: EncodedInstance, names: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the parts of these attributes of an instance, each with the name of its attribute."""
    for name in names:
        for part in parts_of(instance.values[name]) if name in instance.values else _ABSENT_PARTS:
            yield name, part


def comparable_table(name: str, table: InstanceTable) -> Iterator[bytes]:
    """Return the pieces by which replicas compare a table, as of this call. Residency doesn't affect their bytes."""
    residents = {key: instance.copy() for key, instance in table.residents()}
    rows = chain.from_iterable(table.rows.snapshot(_COMPARISON_PIECE_BYTES))
    instances = (
        _comparable(row, EncodedInstance.from_row(row[1]) if row[1] else residents.pop(row[0])) for row in rows
    )
    return chain([_encode(name)], chain.from_iterable(instances))


def _comparable(row: Row, instance: EncodedInstance) -> Iterator[bytes]:
    """Yield the bytes of an instance. Of one that logged calls have written, only the key is equal on all replicas."""
    if instance.token == CALLS_TOKEN:
        yield _encode(row[0])
        return
    yield _encode((row[0], row[2], instance.token, instance.clock_ms, names := sorted(instance.values)))
    for name in names:
        yield from stream_of(instance.values[name])


def restore_table(table: InstanceTable, head: TableHead, stream: Iterator[bytes]) -> Iterator[object]:
    """Read the pieces after `head` into an empty table, in steps."""
    table.attribute_names = dict.fromkeys(head.attribute_names)
    table.add_meanings(head.meanings)
    for count in range(head.deferred):
        table.deferred_commands.append(_DEFERRED_DECODER.decode(next(stream, b"")))
        if not count % STEP_KEYS:
            yield None
    for residents, count in ((table.oversized, head.oversized), (table.active, head.active)):
        for _ in range(count):
            first = _RESIDENT_DECODER.decode(next(stream, b""))
            instance = residents[first.key] = EncodedInstance(first.token, first.clock_ms, {})
            parts = iter(lambda: _PART_DECODER.decode(next(stream, b"")), None)
            yield from restore_values(instance, head.attribute_names, parts)
            yield from table.prepare_view(instance)
    if head.rows > 0:
        yield from _restore_rows(table.rows, head.rows, stream)
    if len(table.rows) != head.rows:
        raise ProtocolError(f"a snapshot of {head.rows} instances of {head.class_name} has {len(table.rows)}")


def restore_values(instance: EncodedInstance, names: Sequence[str], stream: Iterable[Any]) -> Generator[int]:
    """Give an instance the attributes whose parts `named_parts` has yielded, in steps."""
    parts: dict[str, list[bytes]] = {name: [] for name in names}
    for name, part in stream:
        if name not in parts:
            raise ProtocolError(f"a snapshot has a piece of the unlisted attribute {name!r}")
        parts[name].append(part)
        yield 1
    for name in names:
        if (own := parts.pop(name)) != _ABSENT_PARTS:
            instance.set(name, (yield from join_parts(own)))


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


def split_table(name: str, table: InstanceTable, cut: Cut) -> Steps:
    """Remove the instances that `cut` moves. Return them as the pieces of a table, or no pieces if there are none."""
    count = len(table.rows)
    rows = yield from table.rows.split_off(cut, _PIECE_BYTES)
    moved = InstanceTable(table.rows, None, table.residency)
    moved.attribute_names, moved.meanings = table.attribute_names, table.meanings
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
