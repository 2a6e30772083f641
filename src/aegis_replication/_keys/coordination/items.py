"""The metadata of stored items. An item whose metadata has the default values is always stored in its short form."""

from aegis_replication.state_machine.coordination import OVERDUE_EXPIRES_MS as OVERDUE_EXPIRES_MS
from aegis_replication.state_machine.store import Stored


def make_item(value: bytes, version: int, created: int, writes: int, lease: int, expires_ms: int) -> Stored:
    """Return an item in its canonical form."""
    if writes == 1 and not lease and not expires_ms:
        return value, version
    return value, version, created, writes, lease, expires_ms


def item_after_write(before: Stored | None, value: bytes, version: int, lease: int = 0, expires_ms: int = 0) -> Stored:
    """Return the item that a write puts in the place of `before`."""
    if before is None:
        return make_item(value, version, version, 1, lease, expires_ms)
    created, writes = before[2:4] or (before[1], 1)
    return value, version, created, writes + 1, lease, expires_ms


def expiry_of(item: Stored | None) -> tuple[int, int]:
    """Return the lease and the `expires_ms` of an item. Each is 0 if the item has none."""
    return (0, 0) if item is None or len(item) == 2 else item[4:]
