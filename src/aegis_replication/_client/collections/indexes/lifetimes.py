"""How long the entries last that are written together with their record."""

from typing import Final, NamedTuple

from aegis_replication._client.collections.indexes.layout import EXPIRING, PERMANENT
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.guards import LeaseLike, Ttl, ttl_ms_of
from aegis_replication._client.rpc.locators import UNSHARDED
from aegis_replication.state_machine.commands import CheckRange
from aegis_replication.state_machine.limits import TTL_MS_MAX

TTL_MARGIN_MS: Final = 1_000  # keys with one deadline may be removed in several steps


class Lifetime(NamedTuple):
    """The first byte of an entry's value, and the entry's expiry."""

    tag: bytes
    ttl: float | None = None
    lease: LeaseLike | None = None

    def checks(self, key: bytes) -> list[CheckRange]:
        """Return a check of an empty range at `key` if entries expire. It conflicts once there are shards."""
        return [CheckRange(UNSHARDED.id, UNSHARDED.generation, key, key, 0, 0)] if self.tag == EXPIRING else []


FOREVER: Final = Lifetime(PERMANENT)


def lifetime_of_entries(dispatcher: Dispatcher, ttl: Ttl | None, lease: LeaseLike | None) -> Lifetime:
    """Return the lifetime for the entries of a record with this expiry.

    With shards they are permanent: shards expire keys independently, so an entry could vanish before its record.
    """
    if (ttl is None and lease is None) or dispatcher.routes.map is not None:
        return FOREVER
    if ttl is None:
        return Lifetime(EXPIRING, lease=lease)
    ttl_ms = ttl_ms_of(ttl) + TTL_MARGIN_MS
    return Lifetime(EXPIRING, ttl_ms / 1000) if ttl_ms <= TTL_MS_MAX else FOREVER
