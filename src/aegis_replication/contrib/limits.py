"""A storage for the package `limits`, and so for Flask-Limiter and slowapi. Importing it registers its schemes.

    import aegis_replication.contrib.limits

    Limiter(get_remote_address, app=app, storage_uri="aegis:///var/lib/shop")

The URI is a URL of `client_for`. With "async+" before it, the storage is async.
"""

import asyncio
import math
import time
from typing import Final, NamedTuple

import limits.aio.storage
import limits.storage
import msgspec
from limits.errors import ConfigurationError

from aegis_replication import sync
from aegis_replication.contrib._grammar import parse
from aegis_replication.contrib._keys import digest
from aegis_replication.contrib._locations import client_at
from aegis_replication.errors import AegisError, ConfigError

__all__ = ["Storage", "AsyncStorage"]

_ROOT: Final = "limits/"
_CHECK_SECONDS: Final = 1.0  # a limiter checks within a request


class _Windows(NamedTuple):
    """The counters of a sliding window: the hits since `began_at`, and those of the window before."""

    began_at: float
    previous: int = 0
    current: int = 0

    def at(self, now: float, expiry: int) -> _Windows:
        """Return the counters at the time `now`."""
        if now >= self.began_at + 2 * expiry:
            return _Windows(now)
        return _Windows(self.began_at + expiry, self.current) if now >= self.began_at + expiry else self

    def seconds_left(self, now: float, expiry: int) -> float:
        """Return for how long the previous window still counts. Another machine's clock may be ahead of `now`."""
        return min(self.began_at + expiry - now, expiry)


class _Hit(NamedTuple):
    """An entry of a moving window. It expires at the end of the window."""

    total_before: int  # the cost of all earlier hits
    at: float


class Storage(limits.storage.Storage, limits.storage.MovingWindowSupport, limits.storage.SlidingWindowCounterSupport):
    """The blocking storage, with all three strategies. `token` is that of `client_for`.

    Raises ConfigurationError for an invalid URI. A failed call raises an AegisError, or with `wrap_exceptions=True`
    the StorageError of `limits`.
    """

    STORAGE_SCHEME = ["aegis", "grpc"]  # noqa: RUF012

    def __init__(self, uri: str, wrap_exceptions: bool = False, *, token: str = "", **options: object) -> None:
        super().__init__(uri, wrap_exceptions)
        if options:
            raise ConfigurationError(f"unknown storage option {min(options)!r}: give settings as the URI's parameters")
        try:
            location = parse(uri)
            self._db, self._root = client_at(location, token), location.prefix + _ROOT
        except ConfigError as error:
            raise ConfigurationError(str(error)) from None

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` wraps."""
        return AegisError

    def check(self) -> bool:
        """Return whether the database takes a write. A full one doesn't, so a limiter keeps to its fallback."""
        try:
            self._db.put(self._root + "check", "", ttl=1, timeout=_CHECK_SECONDS)
        except AegisError:
            return False
        return True

    def reset(self) -> int:
        """Clear all limits of the site, and return the number of deleted keys."""
        return self._db.delete_range(prefix=self._root + "{")

    def clear(self, key: str) -> None:
        """Clear one limit, whatever its strategy."""
        self._db.delete_range(prefix=self._prefix(key))

    def _prefix(self, key: str) -> str:
        """Return the prefix of a limit's keys. The braces keep them in one shard."""
        return f"{self._root}{{{digest(key)}}}/"

    # --- fixed window ---

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add `amount` to a counter that expires `expiry` seconds after its first hit, and return the sum."""
        return self._db.increment(self._prefix(key) + "fixed", amount, ttl=expiry)

    def get(self, key: str) -> int:
        """Return the value of a counter."""
        return _count(self._db.get(self._prefix(key) + "fixed"))

    def get_expiry(self, key: str) -> float:
        """Return the time at which a counter expires."""
        return time.time() + (self._db.ttl(self._prefix(key) + "fixed") or 0)

    # --- moving window ---
    # Each hit is a key of its own, and "total" has the cost of all hits. The oldest hit that hasn't expired therefore
    # tells how much of the total is in the window, and a hit costs the same for any limit.

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record a hit of the cost `amount` and return True, unless that exceeds `limit` within `expiry` seconds."""
        prefix = self._prefix(key)

        def acquire(tx: sync.Transaction) -> bool:
            total = _count(tx.get(prefix + "total"))
            # Every hit changes the total, so the hits need no check at the commit.
            if self._moving_window(prefix, total)[1] + amount > limit:
                return False
            if amount > 0:
                tx.put(f"{prefix}hit/{total:020}", msgspec.json.encode(_Hit(total, time.time())), ttl=expiry)
                tx.put(prefix + "total", str(total + amount), ttl=expiry)
            return True

        return self._db.transact(acquire)

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the time of the oldest hit in the window, and the cost of all hits in it."""
        prefix = self._prefix(key)
        return self._moving_window(prefix, _count(self._db.get(prefix + "total")))

    def _moving_window(self, prefix: str, total: int) -> tuple[float, int]:
        """Do as `get_moving_window`, for a limit whose `total` has been read."""
        for found in self._db.list(prefix=prefix + "hit/", limit=1).items if total else ():
            oldest = msgspec.json.decode(found.value, type=_Hit)
            return oldest.at, max(total - oldest.total_before, 0)
        return time.time(), 0

    # --- sliding window counter ---

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record a hit of the cost `amount` and return True, unless the weighted count would exceed `limit`."""
        name = self._prefix(key) + "sliding"

        def acquire(tx: sync.Transaction) -> bool:
            found, now = tx.get(name), time.time()
            windows = _windows(found, now, expiry)
            seconds_left = windows.seconds_left(now, expiry)
            if math.floor(windows.previous * seconds_left / expiry) + windows.current + amount > limit:
                return False
            value = msgspec.json.encode(windows._replace(current=windows.current + amount))
            tx.put(name, value, ttl=seconds_left + expiry)
            return True

        return self._db.transact(acquire)

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count of the previous window and its seconds left, and the same for the current window."""
        found, now = self._db.get(self._prefix(key) + "sliding"), time.time()
        windows = _windows(found, now, expiry)
        seconds_left = windows.seconds_left(now, expiry)
        return windows.previous, seconds_left if windows.previous else 0.0, windows.current, seconds_left + expiry

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Clear the counters of a sliding window."""
        self._db.delete(self._prefix(key) + "sliding")


class AsyncStorage(
    limits.aio.storage.Storage, limits.aio.storage.MovingWindowSupport, limits.aio.storage.SlidingWindowCounterSupport
):
    """The async twin of `Storage`. It calls that in the loop's executor, so that one client serves all event loops."""

    STORAGE_SCHEME = ["async+aegis", "async+grpc"]  # noqa: RUF012

    def __init__(self, uri: str, wrap_exceptions: bool = False, *, token: str = "", **options: object) -> None:
        super().__init__(uri, wrap_exceptions)
        self._blocking = Storage(uri.removeprefix("async+"), False, token=token, **options)

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that `wrap_exceptions` wraps."""
        return AegisError

    async def check(self) -> bool:
        """Return whether the database takes a write."""
        return await asyncio.to_thread(self._blocking.check)

    async def reset(self) -> int:
        """Clear all limits of the site, and return the number of deleted keys."""
        return await asyncio.to_thread(self._blocking.reset)

    async def clear(self, key: str) -> None:
        """Clear one limit, whatever its strategy."""
        await asyncio.to_thread(self._blocking.clear, key)

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        """Add `amount` to a counter that expires `expiry` seconds after its first hit, and return the sum."""
        return await asyncio.to_thread(self._blocking.incr, key, expiry, amount)

    async def get(self, key: str) -> int:
        """Return the value of a counter."""
        return await asyncio.to_thread(self._blocking.get, key)

    async def get_expiry(self, key: str) -> float:
        """Return the time at which a counter expires."""
        return await asyncio.to_thread(self._blocking.get_expiry, key)

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record a hit of the cost `amount` and return True, unless that exceeds `limit` within `expiry` seconds."""
        return await asyncio.to_thread(self._blocking.acquire_entry, key, limit, expiry, amount)

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        """Return the time of the oldest hit in the window, and the cost of all hits in it."""
        return await asyncio.to_thread(self._blocking.get_moving_window, key, limit, expiry)

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        """Record a hit of the cost `amount` and return True, unless the weighted count would exceed `limit`."""
        return await asyncio.to_thread(self._blocking.acquire_sliding_window_entry, key, limit, expiry, amount)

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        """Return the count of the previous window and its seconds left, and the same for the current window."""
        return await asyncio.to_thread(self._blocking.get_sliding_window, key, expiry)

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        """Clear the counters of a sliding window."""
        await asyncio.to_thread(self._blocking.clear_sliding_window, key, expiry)


def _count(found: sync.KeyValue | None) -> int:
    """Return the value of a counter that may be absent."""
    return 0 if found is None else int(found.value)


def _windows(found: sync.KeyValue | None, now: float, expiry: int) -> _Windows:
    """Return the counters of a sliding window that may be absent, at the time `now`."""
    return _Windows(now) if found is None else msgspec.json.decode(found.value, type=_Windows).at(now, expiry)
