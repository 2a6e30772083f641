"""Elections: locks whose holder publishes a value."""

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import NamedTuple

from aegis_replication._client.arguments import Text, value_bytes
from aegis_replication._client.coordination.lock import Lock, pause_after
from aegis_replication._client.coordination.watch import Watch
from aegis_replication._client.guards import Ttl
from aegis_replication.errors import Compacted, Retryable
from aegis_replication.state_machine.commands import Item


class Leader(NamedTuple):
    """The value and the fencing token of an election's leader."""

    value: bytes
    token: int


class Election:
    """An election among the clients that use the same name. Create one with `db.election()`."""

    def __init__(
        self,
        lock: Callable[[bytes, Ttl | None, float | None], Lock],
        read: Callable[[float | None], Awaitable[Item | None]],
        watch: Callable[[], Watch],
    ) -> None:
        self._lock, self._read, self._watch = lock, read, watch

    def campaign(self, value: Text, *, ttl: Ttl | None = None, timeout: float | None = None) -> Lock:
        """Return a context manager that waits for the leadership, publishes `value`, and resigns at its end.

        `ttl` defaults to the election's. `timeout` and the errors are those of `Client.lock`.
        """
        return self._lock(value_bytes(value), ttl, timeout)

    async def leader(self, *, timeout: float | None = None) -> Leader | None:
        """Return the current leader, or None if there is none."""
        item = await self._read(timeout)
        return None if item is None else Leader(item.value, item.version)

    async def observe(self) -> AsyncGenerator[Leader | None]:
        """Yield the current leader, and then each change, also after an outage. None means that there is no leader."""
        last: object = self  # differs from every result
        while True:
            changes = self._watch()
            try:
                async with changes:
                    if changes.is_synced and last is not None:
                        yield (last := None)
                    async for change in changes:
                        leader = None if change.value is None else Leader(change.value, change.version)
                        if leader != last:
                            yield (last := leader)
            except (Compacted, Retryable) as error:
                await pause_after(error, getattr(changes, "_topology", None))
