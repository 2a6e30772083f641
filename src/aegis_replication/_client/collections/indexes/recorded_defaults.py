"""The value of an index's `defaults_key`: the defaults for which it is complete, or one class's claim.

`defaults` describes the protocol.
"""

from collections.abc import Iterable
from secrets import token_bytes

from aegis_replication._client.collections.indexes.doubts import may_need_other_entry
from aegis_replication._client.collections.indexes.factories import Results, are_current
from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.index_commands import TOKEN_BYTES, with_seal

CHECKED, _UNCHECKED = b"!", b"?"  # before the defaults of a claim: whether the index is complete for them


async def withdraw_other_defaults(tx: Transaction, index: StoredIndex, results: Results | None) -> bool:
    """Record that `tx` lists records under this class's defaults and `results`. Return whether that withdraws any.

    With None, the defaults of this class are withdrawn too.
    """
    stored = await tx.get(index.defaults_key)
    if results is None:
        await tx.put(index.defaults_key, b"")
        return True
    claim = claim_of(index, stored, results)
    if stored is None or stored.value != claim:  # the new version ends the checks of other classes
        await tx.put(index.defaults_key, claim.removeprefix(CHECKED))
    return recorded_in(stored) != [claim[1:]]


async def needed_by_others(tx: Transaction, index: StoredIndex, stale: Iterable[KeyValue | None]) -> set[bytes]:
    """Return the keys of the `stale` entries that may be the right ones for a class with other defaults."""
    entries = [each for each in stale if each]
    owners = await tx.get_many([index.owner_of(each) for each in entries])
    return {entry.key for entry, owner in zip(entries, owners, strict=True) if may_need_other_entry(index, owner)}


async def make_others_check(tx: Transaction, index: StoredIndex) -> None:
    """Withdraw the other classes' defaults, and change the status, because `tx` takes an entry that they may need."""
    is_recorded = recorded_results(index, await tx.get(index.defaults_key)) is not None
    await withdraw_other_defaults(tx, index, {} if is_recorded else None)  # a claim would stop read-only programs
    seal = token_bytes(TOKEN_BYTES)
    for status in filter(None, await tx.get_many(index.status_keys)):
        await tx.put(status.key, with_seal(status.value, seal))  # even without a seal, commits see the new version


def item_of(index: StoredIndex, results: Results) -> bytes:
    """Return the item for the defaults of this class, of which the records take the factories of `results`."""
    return index.defaults + "".join([f"={at}:{results[at].hex()}" for at in sorted(results)]).encode()


def claim_of(index: StoredIndex, stored: KeyValue | None, results: Results) -> bytes:
    """Return the value with which this class claims `defaults_key`, which holds `stored`, to list under `results`."""
    if (recorded := recorded_results(index, stored)) is not None:
        return CHECKED + item_of(index, recorded | results)
    return _UNCHECKED + item_of(index, (claimed_results(index, stored) or {}) | results)


def claim_presumed(index: StoredIndex, last: bytes | None, results: Results) -> bytes:
    """Return the claim that a write with `results` expects to find, if its client has `last` found that one."""
    if last and (not results or results.items() <= (_results_in(index, last[1:]) or {}).items()):
        return last
    return CHECKED + item_of(index, results)


def recorded_results(index: StoredIndex, stored: KeyValue | None) -> Results | None:
    """Return the results of the item in `stored` that fits this class at present; None if there is no such item."""
    return _first_current(index, recorded_in(stored))


def claimed_results(index: StoredIndex, stored: KeyValue | None) -> Results | None:
    """Return the results of the claim `stored`; None unless it is a claim that fits this class at present."""
    return _first_current(index, [stored.value[1:]]) if stored and is_claim(stored) else None


def is_claim(stored: KeyValue) -> bool:
    """Return whether the value of `defaults_key` is a claim of any class."""
    return stored.value.startswith((CHECKED, _UNCHECKED))


def recorded_in(stored: KeyValue | None) -> list[bytes]:
    """Return the defaults that the value of `defaults_key` lists."""
    return [] if stored is None or stored.value.startswith(_UNCHECKED) else stored.value.removeprefix(CHECKED).split()


def _first_current(index: StoredIndex, items: list[bytes]) -> Results | None:
    """Return the results of the shortest of `items` that fits this class at present. Without any, it calls nothing."""
    if index.defaults in items:
        return {}
    found = (_results_in(index, each) for each in sorted(items, key=len))
    return next((each for each in found if each is not None and are_current(index, each)), None)


def _results_in(index: StoredIndex, item: bytes) -> Results | None:
    """Return the results in an item; None if it has the defaults of another class."""
    defaults, *results = item.split(b"=")
    pairs = [each.partition(b":") for each in results]
    return {int(at): bytes.fromhex(result) for at, _, result in pairs} if defaults == index.defaults else None
