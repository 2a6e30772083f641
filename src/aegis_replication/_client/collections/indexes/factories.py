"""The values that a `default_factory` gives to the records that lack an indexed field.

No number of calls proves that a factory is constant: `date.today` looks so for a day. An index is therefore complete
only *for certain results*, and each lookup calls those factories again. Other results count as a changed default.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from aegis_replication._client.collections.indexes.doubts import parsed_json
from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.collections.indexes.values import FACTORY
from aegis_replication.errors import InvalidValue
from aegis_replication.state_machine.commands import KeyValue

type Results = dict[int, bytes]
"""The results of some factories of an index, by their positions in `StoredIndex.factories`."""

VARYING: Final = FACTORY * 2  # in place of a result that has been seen to change; no call returns it


def results_for(index: StoredIndex, stored: KeyValue, entry: bytes | None = None) -> Results:
    """Return the results of the factories from which a record may get its `entry`; by default, its present one."""
    if not index.factories:
        return {}
    taken = []  # a codec doesn't show which fields it has stored
    if index.schema.is_json:
        parsed = parsed_json(stored.value)
        factories = enumerate(index.factories)
        if not (taken := [at for at, each in factories if each.field.may_take_default_at(parsed, each.depth)]):
            return {}
        if _is_complete(index, stored, parsed):
            taken = [at for at in taken if index.factories[at].is_excluded]
    if not (entry := entry or index.entry_if_valid(stored)):
        return {}
    results = {at: index.factories[at].result() for at in taken}
    if entry == index.entry_if_valid(stored) and are_current(index, results):
        return results
    return dict.fromkeys(taken or range(len(index.factories)), VARYING)


def are_current(index: StoredIndex, results: Results) -> bool:
    """Return whether the factories still give `results`."""
    return all(index.factories[at].result() == result for at, result in results.items())


def joined(several: Iterable[Results]) -> Results:
    """Return the results of all factories in `several`. One that has different results is VARYING."""
    found: Results = {}
    for results in several:
        found |= {at: each if found.get(at, each) == each else VARYING for at, each in results.items()}
    return found


def _is_complete(index: StoredIndex, stored: KeyValue, parsed: Any) -> bool:
    """Return whether a new write wouldn't change a record, so that it has all the fields that it can have."""
    with suppress(InvalidValue):
        record = index.schema.decode(stored.key, stored.value)
        return bool(parsed_json(index.schema.encode(stored.key, record)) == parsed)
    return False
