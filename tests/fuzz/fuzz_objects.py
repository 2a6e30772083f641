"""The decoders of objects, with their samples."""

from zlib import crc32

import msgspec

from aegis_replication._core.objects import methods
from aegis_replication._core.objects.export import MAGIC, decode_export
from aegis_replication._core.objects.records import Run, decode_records, read_copy
from aegis_replication._core.objects.store import ObjectLimits, ObjectStore
from aegis_replication.state_machine.base import finish
from tests.fuzz.object_samples import CALLS

KINDS = [*CALLS]
OBJECT_CALLS = [
    bytes([KINDS.index(root)]) + methods.encode_call(methods.Call(path, method, tuple(args), {}))
    for kind, calls in CALLS.items()
    for root, path in ((kind, ()), ("ORMap", (("key", kind),)))
    for method, *args in calls
    if range not in map(type, args)
]


def call_object(data: bytes) -> None:
    """Execute a call. A rejected call must change nothing, and a peer must be able to merge any other."""
    kind = methods.type_of(KINDS[data[0] % len(KINDS) if data else 0])
    replica, peer = kind("here"), kind()
    try:
        delta = methods.change(replica, methods.decode_call(data[1:]), 1)
        peer.merge(kind.from_bytes(delta.to_bytes()))
    finally:
        assert peer == replica


def take_records(data: bytes) -> None:
    """Merge changes and full copies, as received from a peer or the log."""
    store = ObjectStore("here", ObjectLimits())
    for record in decode_records(data):
        if isinstance(record, Run):
            for number, change in enumerate(record.changes, record.first):
                finish(store.merge_change(record.actor, number, change))
        else:
            finish(store.merge_copy(*finish(read_copy([record]))))


def take_export(data: bytes) -> None:
    """Merge an export with these pieces and a valid checksum."""
    content = MAGIC + b"\x01" + data
    pieces = decode_export(content + crc32(content).to_bytes(4, "little"))
    finish(ObjectStore("here", ObjectLimits()).merge_copy(*finish(read_copy(pieces))))


def record_samples() -> list[bytes]:
    """Return the changes and a copy of an object of each type."""
    samples = []
    for kind, calls in CALLS.items():
        store = ObjectStore("there", ObjectLimits())
        made = [finish(store.update("x", kind, methods.Call((), method, (*args,), {}), 1)) for method, *args in calls]
        samples += [[Run("there", 1, [*filter(None, made)])], [*store.freeze({})]]
    return [*map(msgspec.msgpack.encode, samples)]
