"""Locks and semaphores: the requests behind the steps of a recipe."""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from aegis_replication._base.arguments import real_number
from aegis_replication._client.leases.lease import Lease
from aegis_replication._client.rpc.links import ignore_error
from aegis_replication._client.sharding.topology import Topology
from aegis_replication._client.watch.stream import Watch
from aegis_replication._core.leases.recipes import Acquired, Read, Recipe, Wait
from aegis_replication._core.watch.cursors import Position, Span, position_after
from aegis_replication._core.watch.feed import Change
from aegis_replication.errors import Compacted, InvalidArgument, LeaseLost, NotAcquired, OutcomeUnknown, Unavailable
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.commands import Batch, Condition, Store
from aegis_replication.state_machine.coordination import Select, Selection


class Held:
    """An acquired lock, semaphore slot or leadership.

    `token` is the fencing token, which is higher than that of every earlier holder of `key`. The event `lost` is set
    if the holder's `lease` is lost.
    """

    def __init__(self, lease: Lease, fence: Condition) -> None:
        self.lease, self.lost = lease, lease.lost
        self.key, self.token = fence.key, fence.expect_version or 0

    @property
    def is_valid(self) -> bool:
        """Whether the holder's lease can still be trusted. Only a fence protects a write against a later pause."""
        return self.lease.is_valid


class Lock:
    """A context manager that acquires a lock or a semaphore slot, and returns a Held. Tasks may share it."""

    def __init__(
        self,
        recipe: Recipe,
        value: bytes,
        timeout: float | None,
        make_lease: Callable[[], Lease],
        write: Callable[[Batch], Coroutine[Any, Any, Any]],
        contended: deque[bytes],
    ) -> None:
        """`contended` holds the prefixes of the locks that had waiters when this client last acquired them."""
        self._seconds = None if timeout is None else real_number(timeout)
        if timeout is not None and (self._seconds is None or not self._seconds >= 0):
            raise InvalidArgument(f"timeout = {timeout!r}: give seconds, 0 to try once, or None to wait indefinitely")
        self._recipe, self._value, self._make_lease, self._write = recipe, value, make_lease, write
        self._contended = contended
        self._holders: dict[object, Held] = {}  # by task or thread

    async def __aenter__(self) -> Held:
        held = await self._acquire(asyncio.current_task())
        held.lease._guard_task()
        return held

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self._release(asyncio.current_task(), error)

    async def _acquire(self, owner: object) -> Held:
        """Acquire the lock for `owner`. A waiter that loses its lease queues again with a new one."""
        if owner in self._holders:
            raise InvalidArgument("locks are not reentrant: leave the block before entering it again")
        deadline = asyncio.get_running_loop().time() + self._seconds if self._seconds else None
        while True:
            lease = self._make_lease()
            try:
                fence, handoff = await self._run_recipe(lease, deadline)
                if not lease.is_valid:
                    raise lease._error()
            except BaseException as error:
                await lease._end()
                if isinstance(error, OutcomeUnknown):
                    raise Unavailable(f"{lease._name} was not acquired ({error.why}): try again") from None
                if not isinstance(error, LeaseLost):
                    raise
            else:
                if self._recipe.prefix in self._contended:
                    self._contended.remove(self._recipe.prefix)
                if handoff is not None:
                    self._contended.append(self._recipe.prefix)
                    lease._last_write = partial(self._write, handoff)
                held = self._holders[owner] = Held(lease, fence)
                return held

    async def _release(self, owner: object, error: BaseException | None) -> None:
        """Release the acquisition of `owner`. If there is only one, any task or thread may release it."""
        held = self._holders.popitem()[1] if len(self._holders) == 1 else self._holders.pop(owner)
        await held.lease.__aexit__(None, error, None)

    async def _run_recipe(self, lease: Lease, deadline: float | None) -> Acquired:
        """Start `lease`, and execute the steps of an acquisition. Raises NotAcquired at `deadline`."""
        topology = await lease._start(is_lazy=True)
        is_contended = self._recipe.prefix in self._contended
        steps = self._recipe.acquire(lease.id, self._value, waits=self._seconds != 0, is_contended=is_contended)
        result: Any = None
        positions: dict[Shard, Position] = {}
        while True:
            try:
                step = steps.send(result)
            except StopIteration as end:
                if isinstance(end.value, Acquired):
                    return end.value
                break
            if isinstance(step, Read):
                result, positions = await _read(topology, step)
            elif isinstance(step, Wait):
                try:
                    result = await _wait(topology, step, positions, lease, deadline)
                except TimeoutError:
                    break
            else:
                result = await self._write_with_lease(topology, step, lease)
        raise NotAcquired(f"{lease._name} is held by others (waited {self._seconds:g} s): try again, or wait longer")

    async def _write_with_lease(self, topology: Topology, batch: Batch, lease: Lease) -> Any:
        """Write `batch`, and return its result. If it needs a grant of `lease`, both usually share one log entry."""
        key = next((operation.key for operation in batch.operations if isinstance(operation, Store)), None)
        if key is None:
            return await self._write(batch)
        # Both tasks start in one iteration of the event loop, so their requests leave together and in this order.
        granting, writing = map(topology.exchange.loop.create_task, (lease._cover(key), self._write(batch)))
        try:
            await granting
            with suppress(LeaseLost):  # the batch may have overtaken the grant, and had no effect then
                return await writing
        finally:
            for task in (granting, writing):
                task.cancel()
                task.add_done_callback(ignore_error)
        return await self._write(batch)


async def _read(topology: Topology, span: Span) -> tuple[list[Selection], dict[Shard, Position]]:
    """Return the pages of `span`, and the positions from which a watch sees every later change."""

    async def read(shard: Shard) -> list[Selection]:
        """Return the pages of one shard."""
        pages = [await topology.ask(shard, Select(*span))]
        while pages[-1].cursor is not None:
            pages.append(await topology.ask(shard, Select(pages[-1].cursor, span[1])))
        return pages

    found = await topology.each(read, span)
    positions = {shard: position_after(shard, pages[0], initial=False) for shard, pages in found.items()}
    return [page for pages in found.values() for page in pages], positions


async def _wait(
    topology: Topology, span: Span, positions: dict[Shard, Position], lease: Lease, deadline: float | None
) -> Change | None:
    """Return the first change of `span` after `positions`, or None if the history no longer has it.

    Raises TimeoutError at `deadline`, and LeaseLost if `lease` ends.
    """
    watch = Watch(lease._connect, span)
    watch._follow(topology, positions)
    change = None
    with suppress(Compacted):
        async with watch, asyncio.timeout_at(deadline):
            while (change := watch._take()) is None:
                if not lease.is_valid:
                    raise lease._error()
                await watch._advance()
    return change
