"""Blocking watches and mirrors."""

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Self

from aegis_replication._base.clock import system_time
from aegis_replication._client.arguments import Text, seconds_of
from aegis_replication._client.coordination import mirror, watch
from aegis_replication._core.coordination.feed import Change
from aegis_replication.sync._blocks import enter_block
from aegis_replication.sync._twin import Twin


class Watch(Twin[watch.Watch]):
    """An iterator over the changes of a range of keys, for one thread at a time. Create one with `db.watch()`."""

    @property
    def cursor(self) -> str:
        """The value of `since=` that resumes after the delivered changes."""
        return self._inner.cursor

    @property
    def is_synced(self) -> bool:
        """Whether the watch has started, and all initial keys have been delivered."""
        return self._inner.is_synced

    def get(self, *, timeout: float | None = None) -> Change | None:
        """Return the next change, or None after `timeout` seconds. Raises Unavailable if the watch is closed."""
        deadline = None if timeout is None else system_time() + seconds_of(timeout)
        # The change is taken on this thread, because the result of an interrupted call is dropped. Another thread may
        # take it first, and then this one waits again.
        while (change := self._inner._take()) is None:
            seconds = None if deadline is None else deadline - system_time()
            if not self._thread.call(self._inner._wait_for_change(seconds)):
                break
        return change

    def close(self) -> None:
        """Stop polling, and end the iteration. Any thread may call this method."""
        self._thread.call_close(self._inner.close())

    def __enter__(self) -> Self:
        self._thread.call(self._inner.__aenter__())
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        while (change := self._inner._take()) is None:
            if self._inner._is_closed:
                raise StopIteration
            self._thread.call(self._inner._advance())
        return change


class Mirror(Twin[mirror.Mirror], Mapping[Any, bytes]):
    """A read-only mapping from whole keys to values. Create one with `db.mirror()`.

    A background thread updates the mapping, so use `items()` for a consistent copy.
    """

    @property
    def is_current(self) -> bool:
        """False while the cluster is unreachable or the keys are being reloaded, and after the block."""
        return self._inner.is_current

    def changed(self, *, timeout: float | None = None) -> bool:
        """Wait until the contents have changed since the previous call or the start. Return False on timeout."""
        # The notification is taken on this thread, because the result of an interrupted call is dropped.
        if has_changed := self._thread.call(self._inner._wait_for_change(timeout)):
            self._inner._changed.clear()
        return has_changed

    def items(self) -> ItemsView[bytes, bytes]:
        """Return a copy of the keys and values, in key order."""
        return self._thread.call_function(self._inner.items)

    def values(self) -> ValuesView[bytes]:
        """Return a copy of the values, in key order."""
        return self._thread.call_function(self._inner.values)

    def __getitem__(self, key: Text) -> bytes:
        return self._inner[key]

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._inner)

    def __len__(self) -> int:
        return len(self._inner)

    def __enter__(self) -> Self:
        enter_block(self._thread, self._inner.__aenter__, self._inner.__aexit__)
        return self

    def __exit__(self, *error: object) -> None:
        self._thread.call_close(self._inner.__aexit__())
