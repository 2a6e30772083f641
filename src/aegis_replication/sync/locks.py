"""Blocking leases, locks and elections. A background thread renews them, and a loss can't interrupt their block."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Self

from aegis_replication._base.forks import is_inherited
from aegis_replication._base.loop_thread import LoopThread
from aegis_replication._client.arguments import Text
from aegis_replication._client.coordination import election, lease, lock
from aegis_replication._client.coordination.election import Leader
from aegis_replication._client.coordination.statements import Statement, paired_entry, paired_exit
from aegis_replication._client.guards import Ttl
from aegis_replication.sync._blocks import enter_block
from aegis_replication.sync._twin import Twin


class Lease(Twin[lease.Lease]):
    """A lease that is renewed during its block and revoked at the end. Create one with `db.lease()`.

    If the lease is lost, the event `lost` is set, and leaving the block raises LeaseLost.
    """

    def __init__(self, inner: lease.Lease, thread: LoopThread) -> None:
        super().__init__(inner, thread)
        self.id, self.ttl, self.lost = inner.id, inner.ttl, threading.Event()
        inner._on_lost = self.lost.set
        if inner.lost.is_set():
            self.lost.set()

    @property
    def is_valid(self) -> bool:
        """Whether the lease can still be trusted. It is false in a forked child."""
        return self.remaining > 0

    @property
    def remaining(self) -> float:
        """The seconds for which the lease can be trusted without another renewal."""
        return 0.0 if is_inherited(self._inner._process) else self._thread.call_function(lambda: self._inner.remaining)

    def __enter__(self) -> Self:
        enter_block(self._thread, self._inner._start, self._inner._end)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._thread.call_close(self._inner.__aexit__(kind, error, traceback))

    async def _grant_for_key(self, key: bytes) -> None:
        """Grant the lease in the shard of `key`. A write calls this on the event loop."""
        await self._inner._grant_for_key(key)

    def _cluster_mismatch(self) -> str:
        """Return why the client refuses the nodes, or "". A write calls this on the event loop."""
        return self._inner._cluster_mismatch()


class Held:
    """An acquired lock, semaphore slot or leadership, with its fencing `token`, its `lease` and the event `lost`."""

    def __init__(self, inner: lock.Held, thread: LoopThread) -> None:
        self.lease = Lease(inner.lease, thread)
        self.key, self.token, self.lost = inner.key, inner.token, self.lease.lost

    @property
    def is_valid(self) -> bool:
        """Whether the holder's lease can still be trusted. Only a fence protects a write against a later pause."""
        return self.lease.is_valid


class Lock(Twin[lock.Lock]):
    """A context manager that acquires a lock or a semaphore slot, and returns a Held. Threads may share it."""

    @paired_entry
    def __enter__(self) -> Held:
        entry = lock.Entry(threading.current_thread(), Statement(self))

        async def acquire() -> Held:
            return Held(await self._inner._acquire(entry), self._thread)

        return enter_block(self._thread, acquire, lambda: self._inner._release(entry, asyncio.CancelledError()))

    @paired_exit
    def __exit__(
        self, kind: object, error: BaseException | None, traceback: object, _entry: lock.Entry | None = None
    ) -> None:
        self._thread.call_close(self._inner._leave(threading.current_thread(), _entry, error))


class Election(Twin[election.Election]):
    """An election among the clients that use the same name. Create one with `db.election()`."""

    def campaign(self, value: Text, *, ttl: Ttl | None = None, timeout: float | None = None) -> Lock:
        """Return a context manager that waits for the leadership, publishes `value`, and resigns at its end."""
        return Lock(self._inner.campaign(value, ttl=ttl, timeout=timeout), self._thread)

    def leader(self, *, timeout: float | None = None) -> Leader | None:
        """Return the current leader, or None if there is none."""
        return self._thread.call(self._inner.leader(timeout=timeout))

    def observe(self) -> Iterator[Leader | None]:
        """Yield the current leader, and then each change, also after an outage. None means that there is no leader."""
        return _Leaders(self._inner, self._thread)


class _Leaders(Iterator[Leader | None]):
    """The iterator of `Election.observe`. Unlike a generator, it continues after a signal handler's exception."""

    def __init__(self, inner: election.Election, thread: LoopThread) -> None:
        self._election = inner
        self._thread = thread
        self._leaders: AsyncIterator[Leader | None] | None = None
        self._last: object = object()  # differs from every result
        self._is_closed = False

    def __next__(self) -> Leader | None:
        if self._is_closed:
            raise StopIteration
        # An interruption ends the async generator, or drops its result. So it is kept only after a success. A new one
        # begins with the current leader, which may have been delivered already.
        leaders = self._leaders or self._election.observe()
        self._leaders = None

        async def following() -> Leader | None:
            while (leader := await anext(leaders)) == self._last:
                pass
            return leader

        self._last = leader = self._thread.call(following())
        self._leaders = leaders
        return leader

    def close(self) -> None:
        """End the iteration, as a generator's method does. The event loop closes the dropped async generator."""
        self._is_closed = True
        self._leaders = None
