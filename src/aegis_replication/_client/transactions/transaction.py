"""Optimistic transactions: buffered writes commit atomically if the keys that were read are unchanged."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from copy import copy
from random import Random
from typing import Any, Self

from aegis_replication._base.arguments import several
from aegis_replication._base.forks import is_inherited
from aegis_replication._base.handler_errors import is_interruption
from aegis_replication._base.short_paths import move_to_loop, running_loop
from aegis_replication._client.arguments import (
    Text,
    async_form,
    comparison,
    key_range,
    range_to_delete,
    value_bytes,
    whole,
)
from aegis_replication._client.guards import Fence, LeaseLike, Ttl, ttl_ms_of
from aegis_replication._client.rpc.groups import Write
from aegis_replication._client.spans import at_most, range_query, scan_pages, scan_query
from aegis_replication._client.transactions.attempt import NO_CLIENT, Attempt, Found, Requests, expiring
from aegis_replication._client.transactions.decisions import LogKeys
from aegis_replication._client.transactions.enclosing import note_entry
from aegis_replication._client.transactions.enlistment import Enlistment
from aegis_replication._client.transactions.ranges import Keyspace
from aegis_replication._client.transactions.resources import Resource
from aegis_replication._client.transactions.retries import Retries
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication.errors import InvalidArgument, NotAnInteger
from aegis_replication.state_machine.commands import Increment, KeyValue, Page, Range, text_key
from aegis_replication.state_machine.limits import incremented


class Transaction:
    """An optimistic, serializable transaction over keys. Create one with `db.transaction()`.

        async with db.transaction() as tx:
            if await tx.increment("stock", -1) < 0:
                raise LookupError("sold out")
            await tx.put("order/17", "teapot")

    The transaction commits at the end of its block. If the block raises, nothing is written. Reads go to the cluster
    immediately. Writes are buffered until the commit and are visible to the transaction's own reads.
    If another writer changed a key or range that was read, the commit writes nothing and raises Conflict.

    Separate reads may see inconsistent values, from before and after another transaction. The commit then fails, but
    the block's code still runs with those values, so read related keys with one `get_many`. Reading and writing more
    than 10,000 keys raises LimitExceeded. The keys may be in any shards, but a read is a consistent snapshot only
    within one shard.
    """

    __slots__ = ("__weakref__", "_attempt", "_random", "_retries")

    def __init__(
        self,
        get_many: Callable[..., Awaitable[Found]],
        write: Write,
        *,
        timeout: float | None,
        random: Random,
        log_keys: Callable[[], LogKeys] | None = None,
        keyspace: Keyspace | None = None,
    ) -> None:
        self._attempt = Attempt(Requests(get_many, write, log_keys, keyspace), timeout)
        self._random = random
        self._retries: Retries | None = None  # from the first failure on

    @property
    def state(self) -> TransactionState:
        """The current state of the transaction, such as PREPARING (before the commit) or COMMITTED."""
        return self._attempt.state

    # --- reads ---

    async def get(self, key: Text) -> KeyValue | None:
        """Return the value of `key` with its version, or None when the key is absent.

        A value that this transaction has written has the version 0, since it gets one only at the commit.
        """
        attempt, name = self._attempt, text_key(key)
        attempt.require_open()
        if name not in attempt.read and name not in attempt.written and not attempt.ranges.is_cleared(name):
            await attempt.fetch([name])
        return attempt.visible(name)

    async def get_many(self, keys: Iterable[Text]) -> Found:
        """Return a list with the value and version of each of `keys`, in their order; None for absent ones.

        Keys read for the first time form a consistent snapshot if they fit one shard's reply (1 MiB).
        """
        return await self._attempt.get_many([text_key(key) for key in several("keys", keys)])

    # --- ranges ---

    async def list(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 1_000,
        cursor: bytes | None = None,
        reverse: bool = False,
    ) -> Page:
        """Return one page of a range, including this transaction's writes. The arguments are those of `Client.list`.

        If another writer adds, changes or removes a key in the part of the range that the page covers, the commit
        raises Conflict.
        """
        return await self._page(range_query(key_range(prefix, start, end), limit, reverse, cursor))

    async def scan(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        page_size: int | None = None,
        max_items: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over a range as in `Client.scan`. Each page is read and validated as by `list`.

        A write made during the iteration appears only if its page has not been fetched yet.
        """
        query = scan_query(key_range(prefix, start, end), reverse, page_size, max_items, limit)
        async for item in at_most(max_items, scan_pages(query, self._page)):
            yield item

    async def count(self, *, prefix: Text | None = None, start: Text | None = None, end: Text | None = None) -> int:
        """Return the number of keys in a range, including this transaction's writes.

        If another writer changes any key of the range, the commit raises Conflict.
        """
        attempt, span = self._attempt, key_range(prefix, start, end)
        keyspace, ranges = attempt.open_keyspace(), attempt.ranges
        exists = {name: attempt.written[name] is not None for name in ranges.written_in(span, attempt.written)}
        replaced = [name for name in exists if not ranges.is_cleared(name)]
        stored = await ranges.count(keyspace, span, attempt.time_left)
        attempt.require_open()
        attempt.require_capacity(0)
        if unread := [name for name in replaced if name not in attempt.read]:
            await attempt.fetch(unread)
        return max(stored - sum(attempt.read[name] is not None for name in replaced), 0) + sum(exists.values())

    async def delete_range(
        self, *, prefix: Text | None = None, start: Text | None = None, end: Text | None = None
    ) -> int:
        """Remove all keys of a range when the transaction commits, and return their `count`.

        Raises InvalidArgument if no range is given; `start=""` removes everything.
        """
        attempt, span = self._attempt, range_to_delete(prefix, start, end)
        attempt.require_open()
        while True:
            changes = attempt.ranges.changes_in(span, attempt.written)
            if not (total := await self.count(prefix=prefix, start=start, end=end)):
                return 0
            if changes == attempt.ranges.changes_in(span, attempt.written):  # else another task has outdated the count
                attempt.require_capacity(1)
                attempt.ranges.clear(span, attempt.written)
                return total

    async def _page(self, query: Range) -> Page:
        """Return the first page of `query` as this transaction sees it."""
        attempt = self._attempt
        page = await attempt.ranges.page(attempt.open_keyspace(), query, attempt.written, attempt.time_left)
        attempt.require_open()
        attempt.require_capacity(0)
        return page

    # --- writes ---

    async def put(self, key: Text, value: Text, *, ttl: Ttl | None = None, lease: LeaseLike | None = None) -> None:
        """Set `key` to `value` when the transaction commits. `ttl` and `lease` are those of `Client.put`."""
        attempt, name, data = self._attempt, text_key(key), value_bytes(value)
        if running_loop() is None and await _write_off_loop(attempt, name, data, ttl, lease):
            return
        attempt.write(name, data, ttl, lease)

    def fence(self, held: Fence) -> Self:
        """Commit writes only if the lock `held` is still held. Otherwise the commit raises LeaseLost."""
        self._attempt.require_open()
        self._attempt.guards.fence(held)
        return self

    async def delete(self, key: Text) -> None:
        """Remove `key` when the transaction commits."""
        attempt, name = self._attempt, text_key(key)
        if running_loop() is None and await attempt.write_off_loop(name, None, None):
            return
        attempt.write(name, None)

    async def cas(
        self,
        key: Text,
        new: Text | None,
        *,
        expect: Text | None = None,
        expect_version: int | None = None,
        ttl: Ttl | None = None,
        lease: LeaseLike | None = None,
    ) -> bool:
        """Compare and set: set `key` to `new` if it holds `expect`, or has the version `expect_version`.

        With `new=None` the key is removed. `expect_version=0` means that it must be absent. If both are given, both
        must hold; if neither is, it raises InvalidArgument. Returns whether the key will be set; the transaction
        continues in either case. As with `put`, the key becomes permanent unless `ttl` or `lease` is given.
        """
        wanted, wanted_version = comparison(expect, expect_version)
        name, value = text_key(key), None if new is None else value_bytes(new)
        found = await self.get(name)
        # A value that this transaction wrote has no version yet, so it is none that could be expected.
        version = 0 if found is None else found.version or None
        if wanted is not None and (found is None or found.value != wanted):
            return False
        if wanted_version not in (None, version):
            if wanted_version == 0:
                self._attempt.has_refused_write = True
            return False
        if running_loop() is None:
            if await _write_off_loop(self._attempt, name, value, ttl, lease):
                return True
            # Another thread of the transaction may have written the key since the comparison.
            return await self.cas(name, value, expect=expect, expect_version=expect_version, ttl=ttl, lease=lease)
        self._attempt.write(name, value, ttl, lease)
        return True

    async def increment(self, key: Text, by: int = 1, *, ttl: Ttl | None = None) -> int:
        """Add `by` to the decimal integer that `key` holds, and return the sum. An absent key counts as 0.

        An existing key keeps its ttl or lease, and a new one expires `ttl` seconds after the commit.

        Raises NotAnInteger if the key holds anything else, or the sum doesn't fit 64 bits.
        """
        name = text_key(key)
        by = whole("by", by)
        if ttl is not None:
            ttl_ms_of(ttl)  # also if the key exists
        found = await self.get(name)
        total = incremented(b"0" if found is None else found.value, by)
        if total is None:
            self._attempt.has_refused_write = True
            raise NotAnInteger(
                f"{name!r} holds {found and found.value[:40]!r}: adding {by} doesn't give a 64-bit integer"
            )
        attempt = self._attempt
        if running_loop() is None:
            kept = attempt.forms.get(name) if name in attempt.written else Increment(name)
            if await attempt.write_off_loop(name, b"%d" % total, expiring(name, ttl) if found is None else kept):
                return total
            return await self.increment(name, by, ttl=ttl)  # another thread may have outdated the sum
        if found is None:
            attempt.write(name, b"%d" % total, ttl)
        elif name in attempt.written:  # it keeps the expiry of the earlier write
            attempt.written[name] = b"%d" % total
        else:
            attempt.write(name, b"%d" % total)
            attempt.forms[name] = Increment(name)
        return total

    # --- commit and rollback ---

    async def enlist(self, resource: Resource) -> Any:
        """Commit `resource`, such as another database, atomically with this transaction.

        Returns the result of the resource's `begin`: for a DbApiResource, the connection to use. Enlisting a resource
        again returns the same result. After a crash, `Client.recover_resources` finishes the commit. The resource and
        the keys have no common isolation; see docs/how-to/external-resources.md.
        """
        attempt = self._attempt
        attempt.require_open()
        if (log_keys := attempt.requests.log_keys) is None:
            raise InvalidArgument(NO_CLIENT)
        attempt.enlistment = attempt.enlistment or Enlistment(log_keys(), attempt.time_left)
        return await attempt.enlistment.add(resource)

    async def commit(self) -> None:
        """Apply all writes atomically. Leaving the transaction's block calls this method.

        If a key that was read has changed, nothing is written and Conflict is raised. If no reply arrives in time,
        OutcomeUnknown is raised: the writes may have been applied, or may still be.
        """
        await self._attempt.commit()

    async def rollback(self) -> None:
        """End the transaction without writing anything. Does nothing if it has already ended."""
        await self._attempt.rollback()

    async def next_attempt(self, error: Exception) -> Transaction:
        """If another client's write caused `error`, reserve the keys and return a new attempt. The deadline stays.

        `transact` calls this; call it only in a retry loop of your own. This transaction stays ended, so tasks or
        threads that still use it get TransactionEnded. Besides a Conflict, any exception is retried if the transaction
        had read outdated values. Raises Conflict if the timeout leaves no time for that. Raises `error` if the reads
        were current, if a signal handler has raised it, if it is an OutcomeUnknown, and always after a commit.
        """
        self._retries = self._retries or Retries(self._random)
        following = copy(self)
        following._attempt = await self._retries.next_attempt(self._attempt, error)
        return following

    async def restart_after(self, error: Exception) -> None:
        """Reopen this transaction under the conditions of `next_attempt`, which is the safer choice.

        All tasks and threads of the failed attempt must have ended: their later writes would join the new attempt.
        """
        attempt = (await self.next_attempt(error))._attempt
        attempt.endings, self._attempt = self._attempt.endings, attempt

    async def __aenter__(self) -> Self:
        attempt = self._attempt
        attempt.process = attempt.process or os.getpid()
        attempt.endings = attempt.endings or []
        note_entry(self)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        attempt = self._attempt
        if attempt.endings or attempt.state is not TransactionState.PREPARING:  # only a commit may stay off the loop
            await move_to_loop()
        try:
            if error is not None or is_inherited(attempt.process):
                await attempt.rollback(error)
            elif attempt.state is TransactionState.PREPARING:
                await self.commit()
            elif attempt.state is TransactionState.ABORTED:
                await attempt.finish_aborted()
        except BaseException as failure:
            error = failure
            raise
        finally:
            endings, attempt.endings = attempt.endings, None
            for ending in endings if endings and not is_inherited(attempt.process) else ():
                await move_to_loop()  # another thread may have added it during the commit
                await ending(error)
            del error  # its traceback refers to this frame


async def _write_off_loop(
    attempt: Attempt, name: bytes, value: bytes | None, ttl: Ttl | None, lease: LeaseLike | None
) -> bool:
    """Do as `Attempt.write_off_loop` for the arguments of a put. A lease needs the loop."""
    if lease is None:
        return await attempt.write_off_loop(name, value, None if value is None else expiring(name, ttl))
    await move_to_loop()
    return False


def attempt_of(tx: object) -> Attempt:
    """Return the current attempt of an async or a blocking transaction."""
    transaction: Transaction = async_form(tx)
    return transaction._attempt


def defer_confirmation(tx: object) -> None:
    """Let the async or blocking `tx` read keys from leaders alone, and validate them at its end.

    The caller must run it in its block, and pass every exception to `next_attempt`, as `transact` does.
    """
    attempt = attempt_of(tx)
    attempt.confirmation.is_deferred = attempt.is_retried = True


class _Carrier(Exception):
    """Stands for an exception that mustn't be raised in a task: SystemExit would stop the blocking API's event loop."""


class Retrying:
    """The context in which `transact` calls `next_attempt`. It gives the argument that stands for `error`."""

    def __init__(self, tx: object, error: Exception | SystemExit) -> None:
        # A handler may have closed the client, and a forked child can't use `tx`, which its block has left open.
        if is_interruption(error) or attempt_of(tx).state is TransactionState.PREPARING:
            raise error
        self._error = error

    def __enter__(self) -> Exception:
        return _Carrier() if isinstance(self._error, SystemExit | StopIteration) else self._error

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, _Carrier):
            raise self._error from self._error.__cause__
