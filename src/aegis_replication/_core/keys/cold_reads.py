"""Gets whose rows aren't in the disk store's cache. They wait while the host loads the rows, and then run as usual."""

from typing import Final

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._core.protocol.replies import Caller
from aegis_replication._core.replica.effects import Effects, LoadRows
from aegis_replication._core.transactions.commands import IGNORING_LOCKS
from aegis_replication._keys.indexes.lookups import GetIfUnchanged, GetWithTerm, Join, record_keys
from aegis_replication.errors import UNDECODABLE, CorruptRecord
from aegis_replication.state_machine._persistent import OMITTED_BYTES_MAX, PersistentStore
from aegis_replication.state_machine.commands import REPLY_BYTES_MAX, Get, GetMany

_ROWS_PER_LOAD: Final = 16  # the host reads the rows of one request in sequence, and several requests in parallel
_GET_DECODER: Final = msgspec.msgpack.Decoder(Get | GetMany | GetIfUnchanged | GetWithTerm | Join)


class ColdReads:
    """The confirmed gets of one replica that wait for the disk. Each waits once, even if its rows are evicted again."""

    def __init__(self, group: GroupId, store: PersistentStore) -> None:
        self._group, self._store, self._last_ticket = group, store, 0
        # By ticket: the time until which the replies are valid, and the reads.
        self.waiting: dict[int, tuple[float, list[tuple[Caller, bytes]]]] = {}
        # Whether each caller has waited for all its rows. A Join of one entry first waits only for that entry.
        self._has_waited: dict[Caller, bool] = {}

    def defer(self, caller: Caller, body: bytes, until_ms: float, effects: Effects) -> bool:
        """If a query is a get of uncached rows, keep it, ask the host for the rows, and return True."""
        is_first = caller not in self._has_waited
        if not is_first and self._has_waited.pop(caller):
            return False
        if not self._store.may_read_disk():
            return False
        try:
            query = _GET_DECODER.decode(body.removeprefix(IGNORING_LOCKS))
        except UNDECODABLE:
            return False
        store, is_complete = self._store, True
        if not isinstance(query, Join):
            rows = store.uncached_rows((query.key,) if isinstance(query, Get) else query.keys, REPLY_BYTES_MAX)
        elif is_first and query.is_point and (rows := store.uncached_rows((query.entries.start,), REPLY_BYTES_MAX)):
            is_complete = False
        else:
            try:
                bytes_max = OMITTED_BYTES_MAX if query.checked else REPLY_BYTES_MAX
                rows = store.uncached_rows([*record_keys(store, query)], bytes_max)
            except CorruptRecord:  # the query itself reports it
                return False
        if not rows:
            return False
        load = effects.snapshot_requests[-1] if effects.snapshot_requests else None
        if not (
            type(load) is LoadRows
            and load.group == self._group
            and len(load.rows) < _ROWS_PER_LOAD
            and self.waiting.get(load.ticket, (None,))[0] == until_ms
        ):
            self._last_ticket += 1
            effects.snapshot_requests.append(load := LoadRows(self._group, self._last_ticket, []))
            self.waiting[load.ticket] = until_ms, []
        load.rows.extend(rows)
        self.waiting[load.ticket][1].append((caller, body))
        self._has_waited[caller] = is_complete
        return True

    def take_all(self) -> list[list[tuple[Caller, bytes]]]:
        """Remove and return all waiting reads."""
        waiting, self.waiting, self._has_waited = self.waiting, {}, {}
        return [queries for _, queries in waiting.values()]
