"""Partitioning compatible with Redis Cluster: 16,384 CRC16 hash slots, and hash tags that colocate keys."""

from binascii import crc_hqx
from collections.abc import Sequence
from numbers import Integral
from typing import Any, ClassVar

from aegis_replication.errors import InvalidBoundary, UnorderableKey
from aegis_replication.hash.checks import checked_count
from aegis_replication.partition.encoding import KeyValue
from aegis_replication.partition.key import PartitionKey
from aegis_replication.partition.ranges import PartitionRange, ranges_cut_at
from aegis_replication.partition.strategy import Strategy, with_prefix

SLOT_COUNT = 16_384
_SLOT_BYTES = 2


def slot_of(key: str | bytes) -> int:
    """Return the key's slot in [0, 16384), computed from the CRC16-XMODEM of its hash tag."""
    return crc_hqx(hash_tag(key), 0) % SLOT_COUNT


def hash_tag(key: str | bytes) -> bytes:
    """Return the bytes between the first { and the next }, or the whole key if there are none."""
    raw = key if type(key) is bytes else _slot_key_bytes(key)
    opened = raw.find(b"{")
    if opened < 0:
        return raw
    closed = raw.find(b"}", opened + 1)
    return raw[opened + 1 : closed] if closed > opened + 1 else raw


class SlotStrategy(Strategy):
    """Partition by Redis Cluster hash slot. Each slot is a fixed token range, and partitions consist of whole slots."""

    __slots__ = ()
    NAME: ClassVar[str] = "slots"

    def __init__(self, column: str | Sequence[str] = "key", partitions: int = 16) -> None:
        partitions = checked_count("partitions", partitions, 1, SLOT_COUNT)
        cuts = [_slot_token(index * SLOT_COUNT // partitions) for index in range(1, partitions)]
        super().__init__(column, ranges_cut_at(cuts))

    def slot_range(self, slot: int) -> PartitionRange:
        """Return the token range of a slot. Raises InvalidCount."""
        slot = checked_count("slot", slot, 0, SLOT_COUNT - 1)
        return PartitionRange(_slot_token(slot), _slot_token(slot + 1))

    def slots_in(self, part: PartitionRange) -> range:
        """Return the slots in a range whose bounds are slot boundaries."""
        first = int.from_bytes(part.start, "big")
        return range(first, SLOT_COUNT if part.end is None else min(SLOT_COUNT, int.from_bytes(part.end, "big")))

    def check_boundary(self, token: bytes) -> None:
        """Raise InvalidBoundary unless the token is the boundary between two slots."""
        if len(token) != _SLOT_BYTES or not 0 < int.from_bytes(token, "big") < SLOT_COUNT:
            raise InvalidBoundary(
                f"boundary {token[:16].hex()} is not between two slots: use slot_range(slot).start, for slots 1 to "
                f"{SLOT_COUNT - 1}"
            )

    def split_evenly(self, part: PartitionRange, count: int) -> tuple[PartitionRange, ...]:
        """Split `part` evenly into `count` ranges of whole slots. Raises InvalidCount or InvalidBoundary."""
        slots = self.slots_in(part)
        count = checked_count("count", count, 1, SLOT_COUNT)
        if count > len(slots):
            raise InvalidBoundary(f"can't divide {len(slots)} slots into {count} ranges: a slot can't be split")
        cuts = [_slot_token(slots.start + len(slots) * index // count) for index in range(1, count)]
        return ranges_cut_at(cuts, part.start, part.end)

    def _settings(self) -> dict[str, Any]:
        return {"partitions": self.partition_count}

    def _prefix(self, key: PartitionKey) -> bytes:
        return _slot_token_of(key.first)

    def _ranges_for_prefix_scan(self, values: tuple[KeyValue, ...], cut: PartitionRange) -> list[PartitionRange]:
        return [with_prefix(_slot_token_of(values[0]), cut)]


def _slot_token(slot: int) -> bytes:
    return slot.to_bytes(_SLOT_BYTES, "big")


def _slot_token_of(value: KeyValue) -> bytes:
    if not isinstance(value, str | bytes):
        raise _no_slot_error(value)
    return _slot_token(slot_of(value))


def _slot_key_bytes(value: Any) -> bytes:
    if isinstance(value, Integral):  # `bytes` would return that many zeros
        raise _no_slot_error(value)
    try:
        return value.encode() if isinstance(value, str) else bytes(value)
    except TypeError, ValueError:
        raise _no_slot_error(value) from None


def _no_slot_error(value: object) -> UnorderableKey:
    return UnorderableKey(f"{value!r} of type {type(value).__name__} has no slot: use Unicode text or bytes")
