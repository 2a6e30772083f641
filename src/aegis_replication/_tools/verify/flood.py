"""The loads that faults add: a flood, under which backpressure must bound memory, and large values for slow links."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from aegis_replication._client.client import Client, connect
from aegis_replication._tools.harness.processes import NodeProcess
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Overloaded, Retryable
from aegis_replication.state_machine.coordination import LimitHistory

UNCOMMITTED_BYTES_MAX: Final = 1024 * 1024
"""The leader's limit on uncommitted bytes during a verification."""

MEMORY_GROWTH_BYTES_MAX: Final = 128 * 1024 * 1024
"""Memory growth above this limit counts as a failure of backpressure."""

_HISTORY_BYTES: Final = 8 * 1024 * 1024
_OVERLOAD_FACTOR: Final = 10
_VALUE_BYTES: Final = 64 * 1024
_LARGE_VALUE_BYTES: Final = UNCOMMITTED_BYTES_MAX // 2  # leaves room for the workload's writes
_KEY_COUNT: Final = 16
_POLL_SECONDS: Final = 0.1


async def limit_history(database: Client) -> None:
    """Limit the history of changes, which with its snapshots would exceed MEMORY_GROWTH_BYTES_MAX in a flood."""
    topology = await database._dispatcher.topology("the limit of the history")
    await topology.each(lambda shard: topology.write(shard, LimitHistory(bytes_max=_HISTORY_BYTES)))


async def flood(endpoints: str, cluster: str, seconds: float) -> Counter[str]:
    """Keep ten times the leader's limit in flight, and return the number of writes by outcome."""
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    value = bytes(_VALUE_BYTES)
    outcomes: Counter[str] = Counter(written=0, refused=0, unanswered=0)

    async with connect(endpoints, cluster=cluster) as database:

        async def press(number: int) -> None:
            while (left := until - loop.time()) > 0:
                try:
                    await database.put(f"{{flood}}/{number % _KEY_COUNT}", value, timeout=left)  # all in one shard
                    outcomes["written"] += 1
                except Overloaded:
                    outcomes["refused"] += 1
                except Retryable, OutcomeUnknown, DeadlineExceeded:
                    outcomes["unanswered"] += 1

        async with asyncio.TaskGroup() as group:
            for number in range(_OVERLOAD_FACTOR * UNCOMMITTED_BYTES_MAX // _VALUE_BYTES):
                group.create_task(press(number))
    return outcomes


async def write_large_values(endpoints: str, cluster: str, seconds: float, bytes_per_second: float) -> None:
    """Write large values for `seconds`, at most as fast as a link of `bytes_per_second` carries them."""
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    async with connect(endpoints, cluster=cluster) as database:
        while (left := until - loop.time()) > 0:
            next_at = min(until, loop.time() + _LARGE_VALUE_BYTES / bytes_per_second)
            with suppress(Retryable, OutcomeUnknown, DeadlineExceeded):
                await database.put("{flood}/large", bytes(_LARGE_VALUE_BYTES), timeout=left)
            await asyncio.sleep(next_at - loop.time())


async def track_memory_growth(nodes: Sequence[NodeProcess], grown: Counter[str]) -> None:
    """Record each node's peak memory growth in `grown`, in bytes, until cancelled."""
    first: dict[int, int] = {}
    while True:
        for node in nodes:
            if node.is_running and (resident := node.resident_bytes()):
                more = resident - first.setdefault(node.pid, resident)
                grown[node.node] = max(grown[node.node], more)
        await asyncio.sleep(_POLL_SECONDS)
