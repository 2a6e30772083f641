"""Mutants of indexed collections. They patch the client, which the simulator doesn't run."""

from typing import Any

from aegis_replication._client.collections.indexes import cleanup, lifetimes, queries, writes
from aegis_replication._client.collections.indexes.layout import PERMANENT, StoredIndex
from aegis_replication._client.collections.indexes.maintenance import Maintenance
from aegis_replication._client.collections.indexes.stale import StaleEntries
from aegis_replication.state_machine.commands import Batch

_check, _bounds = Maintenance.check, queries._bounds
_send = writes._Commit.__call__  # only the commit of a transaction has a name


def _halved_ttl(client: Any, ttl: float | None, lease: Any) -> Any:
    return lifetimes.lifetime_of_entries(client, ttl and ttl / 2, lease)


async def _ranges_as_they_are(self: Any) -> Any:
    return [check for span in self._spans.values() for check in await self._count(span)]


def _inclusive_end(*arguments: Any) -> tuple[bytes, bytes]:
    low, high = _bounds(*arguments)
    return low, high + b"\xff"


def _only_first_condition(self: Any, write: Any, batch: Batch, *arguments: Any, name: str) -> Any:
    return _send(self, write, batch if name else Batch(batch.operations, batch.conditions[:1]), *arguments, name=name)


def _unvalidated_reads(self: Any, write: Any, batch: Batch, *arguments: Any, name: str) -> Any:
    return _send(self, write, Batch(batch.operations, ()) if name else batch, *arguments, name=name)


Patch = tuple[object, str, Any]
"""The arguments of `monkeypatch.setattr`."""

SEQUENTIAL: dict[str, Patch] = {
    "a unique value is taken over": (StoredIndex, "is_stale", lambda *_: True),
    "a stale entry blocks its value": (StoredIndex, "is_stale", lambda *_: False),
    "entries expire before their record": (writes, "lifetime_of_entries", _halved_ttl),
    "a permanent record keeps expiring entries": (lifetimes, "EXPIRING", PERMANENT),
    "an interval includes its end": (queries, "_bounds", _inclusive_end),
    "a repair changes nothing": (Maintenance, "check", lambda job, _: _check(job, False)),
}
CONCURRENT: dict[str, Patch] = {
    "old entries stay": (writes, "_stored_entries", lambda *_: {}),
    "an insert ignores unique entries": (writes._Commit, "__call__", _only_first_condition),
    "an update doesn't validate its reads": (writes._Commit, "__call__", _unvalidated_reads),
}
STALE: dict[str, Patch] = {
    "skipped records aren't checked": (StaleEntries, "skip", lambda *_: None),
    "skipped records aren't read again": (StaleEntries, "_check_ranges", _ranges_as_they_are),
    "a write tolerates the removal of its entry": (StaleEntries, "_is_dispensable", StaleEntries._index_of),
    "a cleanup removes the only entry of a record": (cleanup, "find_removable", cleanup.find_stale),
}
