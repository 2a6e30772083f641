"""Atomic write batches."""

from collections.abc import Awaitable, Callable
from typing import Self, TypeAlias

from aegis_replication._base.options import WriteLevel
from aegis_replication._client.arguments import TIMEOUT_SECONDS, comparison, range_to_delete, value_bytes, whole
from aegis_replication._client.guards import Fence, Guards, LeaseLike, Ttl, ttl_ms_of
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.commands import (
    Batch,
    BatchResult,
    Condition,
    Delete,
    DeleteRange,
    Increment,
    Operation,
    text_key,
)

_ApplyCounters: TypeAlias = Callable[[Batch, dict[int, int], WriteLevel | None, float | None], Awaitable[BatchResult]]


class WriteBatch:
    """A sequence of writes that is applied atomically and in order. Create one with `db.batch()`.

        batch = db.batch().require("a", expect_version=3).put("a", "1").delete("b")
        done = await batch.commit()

    Every method except `commit` returns the batch and sends nothing. A batch may be committed more than once; each
    commit applies all of its writes again.
    """

    __slots__ = ("_conditions", "_guards", "_operations", "_timeout", "_ttls_ms", "_write", "_write_counters")

    def __init__(
        self,
        write: Callable[..., Awaitable[BatchResult]],
        write_counters: _ApplyCounters | None = None,
        timeout: float = TIMEOUT_SECONDS,
    ) -> None:
        self._write, self._write_counters, self._timeout = write, write_counters, timeout
        self._ttls_ms: dict[int, int] = {}  # of increments, by their positions
        self._guards = Guards()
        self._operations: list[Operation] = []
        self._conditions: list[Condition] = []

    def __len__(self) -> int:
        return len(self._operations)

    def require(
        self, key: bytes | str, *, expect: bytes | str | None = None, expect_version: int | None = None
    ) -> Self:
        """Apply the batch only if `key` holds `expect`, or has the version `expect_version`.

        `expect_version=0` means that the key must be absent. If both are given, both must hold; if neither is, it
        raises InvalidArgument.
        """
        self._conditions.append(Condition(text_key(key), *comparison(expect, expect_version)))
        return self

    def fence(self, held: Fence) -> Self:
        """Apply the batch only if the lock `held` is still held. Otherwise `commit` raises LeaseLost."""
        self._conditions.append(self._guards.fence(held))
        return self

    def put(
        self, key: bytes | str, value: bytes | str, *, ttl: Ttl | None = None, lease: LeaseLike | None = None
    ) -> Self:
        """Set `key` to `value`. `ttl` and `lease` are those of `Client.put`."""
        self._operations.append(self._guards.put(text_key(key), value_bytes(value), ttl, lease))
        return self

    def delete(self, key: bytes | str) -> Self:
        """Remove `key`."""
        self._operations.append(Delete(text_key(key)))
        return self

    def increment(self, key: bytes | str, by: int = 1, *, ttl: Ttl | None = None) -> Self:
        """Add `by` to the decimal integer that `key` holds; an absent key counts as 0.

        An existing key keeps its expiry, and a new one expires after `ttl` seconds. If the key holds anything but an
        integer, `commit` raises NotAnInteger and writes nothing.
        """
        operation = Increment(text_key(key), whole("by", by))
        if ttl is not None:
            self._ttls_ms[len(self._operations)] = ttl_ms_of(ttl)
        self._operations.append(operation)
        return self

    def delete_prefix(self, prefix: bytes | str) -> Self:
        """Remove all keys that begin with `prefix`. Raises InvalidArgument if it is empty."""
        if prefix in ("", b""):  # which is often an unset variable
            raise InvalidArgument('the prefix is empty: to delete all keys, call db.delete_range(start="")')
        self._operations.append(DeleteRange(*range_to_delete(prefix, None, None)))
        return self

    async def commit(self, *, consistency: WriteLevel | None = None, timeout: float | None = None) -> BatchResult:
        """Apply the batch atomically if all its conditions hold.

        If the batch was applied, the result is truthy, and `results` has the new version for a put, the previous
        version for a delete, the sum for an increment, and the number of removed keys for a prefix. If a condition
        fails, nothing is written, the result is falsy, and `failed` is the condition's zero-based index.
        """
        timeout = await self._guards.prepare(timeout, self._timeout)
        if not self._ttls_ms:
            result = await self._write(self._operations, self._conditions, consistency=consistency, timeout=timeout)
        elif self._write_counters is None:
            raise InvalidArgument("this batch has no client: create it with db.batch()")
        else:
            batch = Batch(tuple(self._operations), tuple(self._conditions))
            result = await self._write_counters(batch, self._ttls_ms.copy(), consistency, timeout)
        if result.failed is not None and result.failed < len(self._conditions):
            self._guards.check(self._conditions[result.failed])
        return result
