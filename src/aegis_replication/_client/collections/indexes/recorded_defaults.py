"""The value of an index's `defaults_key`: the defaults for which it is complete, or one class's claim.

`defaults` describes the protocol.
"""

from collections.abc import Iterable
from secrets import token_bytes

from aegis_replication._client.collections.indexes.doubts import may_need_other_entry
from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.index_commands import TOKEN_BYTES, with_seal

CHECKED, _UNCHECKED = b"!", b"?"  # before the defaults of a claim: whether the index is complete for them


async def withdraw_other_defaults(tx: Transaction, index: StoredIndex, *, keeps_own: bool) -> bool:
    """Record that `tx` lists records under the defaults of this class. Return whether that has withdrawn any."""
    stored = await tx.get(index.defaults_key)
    recorded = recorded_in(stored)
    if not keeps_own:
        await tx.put(index.defaults_key, b"")
    elif not is_claim_of(index, stored):  # the new version ends the checks of other classes
        await tx.put(index.defaults_key, index.defaults if index.defaults in recorded else claim_of(index, stored))
    return not keeps_own or recorded != [index.defaults]


async def needed_by_others(tx: Transaction, index: StoredIndex, stale: Iterable[KeyValue | None]) -> set[bytes]:
    """Return the keys of the `stale` entries that may be the right ones for a class with other defaults."""
    entries = [each for each in stale if each]
    owners = await tx.get_many([index.owner_of(each) for each in entries])
    return {entry.key for entry, owner in zip(entries, owners, strict=True) if may_need_other_entry(index, owner)}


async def make_others_check(tx: Transaction, index: StoredIndex) -> None:
    """Withdraw the other classes' defaults, and change the status, because `tx` takes an entry that they may need."""
    is_recorded = index.defaults in recorded_in(await tx.get(index.defaults_key))
    await withdraw_other_defaults(tx, index, keeps_own=is_recorded)  # a claim would stop read-only programs
    seal = token_bytes(TOKEN_BYTES)
    for status in filter(None, await tx.get_many(index.status_keys)):
        await tx.put(status.key, with_seal(status.value, seal))  # even without a seal, commits see the new version


def claim_of(index: StoredIndex, stored: KeyValue | None) -> bytes:
    """Return the value with which this class claims `defaults_key`, which holds `stored`."""
    return (CHECKED if index.defaults in recorded_in(stored) else _UNCHECKED) + index.defaults


def is_claim_of(index: StoredIndex, stored: KeyValue | None) -> bool:
    """Return whether `stored` is a claim of this class."""
    return stored is not None and stored.value == claim_of(index, stored)


def is_claim(stored: KeyValue) -> bool:
    """Return whether the value of `defaults_key` is a claim of any class."""
    return stored.value.startswith((CHECKED, _UNCHECKED))


def recorded_in(stored: KeyValue | None) -> list[bytes]:
    """Return the defaults that the value of `defaults_key` lists."""
    return [] if stored is None or stored.value.startswith(_UNCHECKED) else stored.value.removeprefix(CHECKED).split()
