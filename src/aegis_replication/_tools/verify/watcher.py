"""The worker process of the workload "watch". It reports every change, and now and then resumes or starts anew."""

import asyncio
import time
from random import Random
from typing import Final

from aegis_replication._client.client import Client
from aegis_replication._core.coordination.client.feed import Change
from aegis_replication._tools.verify.watch_history import Dropped, Seen, Started
from aegis_replication._tools.verify.workers import emit_event, run_worker
from aegis_replication.errors import Compacted, Retryable

PREFIX: Final = "watched/"

_RESUME_CHANCE: Final = 0.01  # after each change
_RESTART_CHANCE: Final = 0.001
_RETRY_SECONDS: Final = 0.1


async def watch(database: Client, random: Random, cursor: str) -> None:
    """Watch the prefix from `cursor` on, or from the initial keys if `cursor` is empty."""
    while True:
        called_ns = time.monotonic_ns()
        try:
            async with database.watch(prefix=PREFIX, initial=not cursor, since=cursor or None) as changes:
                if not cursor:
                    emit_event(Started(called_ns, time.monotonic_ns(), cursor := changes.cursor))
                while random.random() > _RESUME_CHANCE:
                    is_initial, change = not changes.is_synced, await anext(changes)
                    cursor = random.choice((change.cursor, changes.cursor))
                    emit_event(_to_change_event(change, is_initial, cursor))
                    if random.random() < _RESTART_CHANCE:
                        cursor = ""
                        break
        except Compacted as error:
            emit_event(Dropped(error.floor))
            cursor = ""
        except Retryable:
            await asyncio.sleep(_RETRY_SECONDS)


def _to_change_event(change: Change, is_initial: bool, cursor: str) -> Seen:
    """Return the event for a change."""
    value, previous = (None if each is None else each.decode() for each in (change.value, change.previous))
    return Seen(change.kind, change.key.decode(), value, previous, change.version, change.revision, is_initial, cursor)


if __name__ == "__main__":
    run_worker(watch)
