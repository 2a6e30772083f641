"""The ttls, leases and fences of writes."""

import asyncio
from datetime import timedelta
from math import ceil
from typing import Protocol, TypeAlias

from aegis_replication._base.arguments import as_real_number, as_whole_number
from aegis_replication._base.short_paths import move_to_loop
from aegis_replication._client.arguments import deadline_in, seconds_of, seconds_until
from aegis_replication.errors import InvalidArgument, LeaseLost, Refused, Unavailable
from aegis_replication.state_machine.commands import Condition, Put, Store
from aegis_replication.state_machine.limits import LEASE_ID_HIGHEST, TTL_MS_MAX


class GrantRefused(Refused, Unavailable):
    """The lease of a write was not granted, and only nodes of another cluster have answered.

    It is also Unavailable, which programs retry: the client's own cluster may only be down.
    """


class Attachable(Protocol):
    """A lease of the async or the blocking API."""

    @property
    def id(self) -> int:
        """The id of the lease."""

    async def _grant_for_key(self, key: bytes) -> None:
        """Grant the lease in the shard of `key`, unless it is there. Raises LeaseLost."""

    def _cluster_mismatch(self) -> str:
        """Return why the client refuses the nodes, if only those of another cluster respond; otherwise ""."""


class Fence(Protocol):
    """A held lock of the async or the blocking API."""

    @property
    def key(self) -> bytes:
        """The key that exists while the lock is held."""

    @property
    def token(self) -> int:
        """The version of that key."""


LeaseLike: TypeAlias = Attachable | int
Ttl: TypeAlias = float | timedelta
"""A time to live: a number of seconds, or a timedelta."""


def ttl_ms_of(ttl: Ttl, least_ms: int = 1, name: str = "ttl") -> int:
    """Return `ttl` in milliseconds. Raises InvalidArgument unless it is within the limits."""
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else as_real_number(ttl)
    if seconds is None or not least_ms <= seconds * 1000 <= TTL_MS_MAX:
        raise InvalidArgument(f"{name} = {ttl!r}: give seconds, from {least_ms / 1000:g} up to 100 years, such as 60")
    return ceil(seconds * 1000)


class Guards:
    """The leases and fences on which one write, batch or transaction depends."""

    __slots__ = ("_leased", "fences")

    def __init__(self) -> None:
        self._leased: list[tuple[Attachable, bytes]] = []
        self.fences: list[Condition] = []

    def put(self, key: bytes, value: bytes, ttl: Ttl | None, lease: LeaseLike | None) -> Put | Store:
        """Return the operation that sets `key` with the given expiry."""
        return Put(key, value) if ttl is None and lease is None else Store(key, value, *self.expiry(key, ttl, lease))

    def expiry(self, key: bytes, ttl: Ttl | None, lease: LeaseLike | None) -> tuple[int, int]:
        """Validate the expiry of `key`, and return its lease id and its ttl in milliseconds (0: none)."""
        if lease is None:
            return 0, 0 if ttl is None else ttl_ms_of(ttl)
        if ttl is not None:
            raise InvalidArgument("a key can't have both a ttl and a lease: give one of them")
        if not isinstance(lease, int) and hasattr(lease, "_grant_for_key"):
            self._leased.append((lease, key))
            return lease.id, 0
        number = as_whole_number(lease)
        if number is None or not 1 <= number <= LEASE_ID_HIGHEST:
            raise InvalidArgument(f"lease = {lease!r:.60}: give a lease from db.lease(), or its id")
        return number, 0

    def fence(self, held: Fence) -> Condition:
        """Record and return the condition that `held` is still held."""
        if not (hasattr(held, "token") and hasattr(held, "key")):
            raise InvalidArgument(f"fence({held!r:.60}): give a held lock, as in `with db.lock(name) as held`")
        self.fences.append(Condition(held.key, expect_version=held.token))
        return self.fences[-1]

    async def prepare(self, timeout: float | None, default: float | None = None) -> float | None:
        """Grant the leases in the shards of their keys, and return what remains of `timeout`, or else of `default`."""
        if not self._leased:
            return timeout
        await move_to_loop()
        seconds = default if timeout is None else seconds_of(timeout)
        deadline = None if seconds is None else deadline_in(seconds)
        try:
            async with asyncio.timeout_at(deadline):
                for lease, key in self._leased:
                    await lease._grant_for_key(key)
        except TimeoutError:
            # The grant would have reported this at its own timeout.
            if why := max(lease._cluster_mismatch() for lease, _ in self._leased):
                raise GrantRefused(f"the lease of a write was not granted: {why}") from None
            raise Unavailable("the lease of a write was not granted in time; nothing was written: try again") from None
        return None if deadline is None else seconds_until(deadline)

    def check(self, failed: object) -> None:
        """Raise LeaseLost if the condition that has `failed` is a fence."""
        if isinstance(failed, Condition) and failed in self.fences:
            raise LeaseLost(
                f"{failed.key!r} is no longer held with token {failed.expect_version}; nothing was written: acquire "
                "the lock again, and commit before its block ends"
            )
