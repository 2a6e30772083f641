"""Mirrors: local copies of a range of keys that keep themselves current."""

import asyncio
import os
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from copy import copy
from typing import Any, Self

from aegis_replication._base.forks import is_inherited, require_own
from aegis_replication._client.arguments import Text, seconds_of
from aegis_replication._client.coordination.watch import Watch, starting
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.rpc.timeouts import RETRY_SECONDS
from aegis_replication._core.coordination.feed import Change
from aegis_replication.errors import Compacted, InvalidArgument, Retryable, Unusable
from aegis_replication.state_machine.commands import text_key


class Mirror(Mapping[Any, bytes]):
    """A read-only mapping from whole keys to values. Create one with `db.mirror()`.

    Lookups take text or bytes, and iteration is over a copy. During an outage the mirror keeps its contents. After a
    permanent error, such as PermissionDenied, reads raise that error.
    """

    def __init__(self, watch: Callable[[], Watch], timeout: float | None = None) -> None:
        self._make_watch, self._timeout = watch, timeout
        self._items: dict[bytes, bytes] = {}
        self._error: Exception | None = InvalidArgument("this mirror has not started: enter its block first")
        self._is_current = False
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._process = 0  # that has entered the block

    @property
    def is_current(self) -> bool:
        """False while the cluster is unreachable or the keys are being reloaded, and after the block."""
        return self._is_current and not is_inherited(self._process)

    async def changed(self, *, timeout: float | None = None) -> bool:
        """Wait until the contents have changed since the previous call or the start. Return False on timeout."""
        if has_changed := await self._wait_for_change(timeout):
            self._changed.clear()
        return has_changed

    async def _wait_for_change(self, timeout: float | None) -> bool:
        """Wait as `changed` does, but leave the notification in place."""
        self._check_running()
        try:
            async with asyncio.timeout(None if timeout is None else seconds_of(timeout)):
                await self._changed.wait()
        except TimeoutError:
            return False
        self._check_running()
        return True

    def __getitem__(self, key: Text) -> bytes:
        return self._contents()[text_key(key)]

    def __iter__(self) -> Iterator[bytes]:
        return iter(sorted(self._contents()))

    def __len__(self) -> int:
        return len(self._contents())

    def items(self) -> ItemsView[bytes, bytes]:
        """Return a copy of the keys and values, in key order."""
        return dict(sorted(self._contents().copy().items())).items()

    def values(self) -> ValuesView[bytes]:
        """Return a copy of the values, in key order."""
        return dict(self.items()).values()

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise InvalidArgument("this mirror has already been started: call mirror() again")
        self._process = os.getpid()
        async with starting("mirror", self._timeout):
            watch = await self._load()
        self._error = None
        self._changed.clear()
        exchange = watch._topology.exchange
        self._task = exchange.spawn(self._run(watch, exchange))
        self._task.add_done_callback(self._on_ended)
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._task is not None and not is_inherited(self._process) and self._task.cancel():
            await asyncio.wait([self._task])

    def _contents(self) -> dict[bytes, bytes]:
        """Return the items, or raise the error that stopped the mirror. In a forked child, nothing updates them."""
        require_own(self._process, "mirror")
        if self._error is not None:
            raise copy(self._error)
        return self._items

    def _check_running(self) -> None:
        """Raise unless the mirror still follows the cluster."""
        self._contents()
        if self._task is None or self._task.done():
            raise Unusable("this mirror or its client is closed: create a new one")

    async def _load(self) -> Watch:
        """Replace the contents by the current keys, and return the watch that continues from them."""
        while True:
            with suppress(Compacted):
                return await self._load_once()
            await asyncio.sleep(RETRY_SECONDS)

    async def _load_once(self) -> Watch:
        """Make one attempt of `_load`. Raises Compacted if the keys change faster than they are read."""
        watch, items = await self._make_watch().__aenter__(), {}
        try:
            while not watch.is_synced:
                change = await anext(watch)
                items[change.key] = change.value or b""
        except BaseException:
            await watch.close()
            raise
        has_changed = items != self._items
        self._items, self._is_current = items, True
        if has_changed:  # only now, because a blocking reader may clear the event and read at any time
            self._changed.set()
        return watch

    async def _run(self, watch: Watch | None, exchange: Exchange) -> None:
        """Follow the cluster, and reload the keys if changes were missed."""
        while True:
            try:
                async with watch or await self._load() as changes:
                    await self._apply(changes)
            except Unusable:
                raise
            except Compacted, Retryable:
                watch, self._is_current = None, False
                exchange.check_usable()
                await asyncio.sleep(RETRY_SECONDS)

    async def _apply(self, changes: Watch) -> None:
        """Apply changes a whole revision at a time."""
        pending: list[Change] = []
        while True:
            await changes._advance()
            self._is_current = not changes._unreachable
            pending += iter(changes._take, None)
            if pending and not any(part.row for each in changes._positions.values() for part in each.parts):
                for each in pending:
                    if each.value is None:
                        self._items.pop(each.key, None)
                    else:
                        self._items[each.key] = each.value
                pending.clear()
                self._changed.set()

    def _on_ended(self, task: asyncio.Task[None]) -> None:
        """Record why the mirror has stopped, and wake `changed`."""
        if not task.cancelled() and isinstance(error := task.exception(), Exception):
            self._error = error
        self._is_current = False
        self._changed.set()
