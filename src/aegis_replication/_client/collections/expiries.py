"""Reads the ttl or lease of a record, for the writes that keep it."""

from typing import Any, NamedTuple

from aegis_replication._client.arguments import async_form
from aegis_replication._client.guards import Guards, LeaseLike, Ttl
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.coordination import Select


class Expiry(NamedTuple):
    """The `ttl` and `lease` arguments of a write."""

    ttl: Ttl | None = None
    lease: LeaseLike | None = None


class Expiries:
    """Reads expiries through a client.

    A write then sets the time that was left, so the key lives longer by the time between the read and the write.
    Keeping the exact deadline would need a new command, and with it a new entry format.
    """

    def __init__(self, client: Any) -> None:
        self._client = client

    async def read(self, key: bytes, if_absent: Expiry, timeout: float | None) -> tuple[KeyValue | None, Expiry]:
        """Return the item at `key`, and the expiry that it has."""
        Guards().expiry(key, *if_absent)  # a bad argument is an error even if the key exists
        span, deadline = (key, key + b"\0"), self._client._deadline(timeout)
        topology = await self._client._topology("a write with keep_ttl", timeout)
        topology.deadline = deadline
        for found in (await topology.each(lambda shard: topology.ask(shard, Select(*span)), span)).values():
            for _, item in found.items:
                left_ms = max(item.expires_ms - found.header.now_ms, 1) if item.expires_ms else 0
                return KeyValue(key, item.value, item.version), _expiry(item.lease, left_ms)
        return None, if_absent

    async def read_in(self, transaction: object, key: bytes, if_absent: Expiry) -> Expiry:
        """Return the expiry of `key` as `transaction` sees it."""
        Guards().expiry(key, *if_absent)
        tx: Transaction = async_form(transaction)
        if await tx.get(key) is None:
            return if_absent
        if key in tx._written and key not in tx._incremented:
            own = tx._expiring.get(key)
            return Expiry() if own is None else _expiry(own.lease, own.ttl_ms)
        # A new expiry also gives the key a new version, so the commit conflicts if this reads another one than `get`.
        return (await self.read(key, if_absent, tx._time_left()))[1]


def _expiry(lease: int, ttl_ms: int) -> Expiry:
    """Return the arguments for a lease id and a ttl, each of which is 0 for none."""
    return Expiry(lease=lease) if lease else Expiry(ttl=ttl_ms / 1000 or None)
