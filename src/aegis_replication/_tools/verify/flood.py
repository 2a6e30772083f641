"""What does a cluster do with ten times what it can take? Refuse what is too much, and stay as small as it was."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Final

from aegis_replication._client.client import connect
from aegis_replication._tools.harness.processes import NodeProcess
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Overloaded, Retryable

TAKEN_BYTES_MAX: Final = 1024 * 1024
"""So much a leader takes before it is committed, in a verification."""

GROWTH_BYTES_MAX: Final = 128 * 1024 * 1024
"""A node that grows by more holds what it should have refused."""

_TIMES: Final = 10
_VALUE_BYTES: Final = 64 * 1024
_KEYS: Final = 16
_LOOK_SECONDS: Final = 0.1


async def flood(endpoints: str, cluster: str, seconds: float) -> Counter[str]:
    """Keep ten times as much on its way as a leader may take; how many writes were done, refused, and not answered."""
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    value = bytes(_VALUE_BYTES)
    came: Counter[str] = Counter(written=0, refused=0, unanswered=0)

    async with connect(endpoints, cluster=cluster) as database:

        async def press(number: int) -> None:
            while (left := until - loop.time()) > 0:
                try:
                    await database.put(f"{{flood}}/{number % _KEYS}", value, timeout=left)  # all in one shard
                    came["written"] += 1
                except Overloaded:
                    came["refused"] += 1
                except (Retryable, OutcomeUnknown, DeadlineExceeded):
                    came["unanswered"] += 1

        async with asyncio.TaskGroup() as group:
            for number in range(_TIMES * TAKEN_BYTES_MAX // _VALUE_BYTES):
                group.create_task(press(number))
    return came


async def watch_growth(nodes: Sequence[NodeProcess], grown: Counter[str]) -> None:
    """By how many bytes has each process grown at most since this began? Into `grown`, until cancelled."""
    first: dict[int, int] = {}
    while True:
        for node in nodes:
            if node.is_running and (resident := node.resident_bytes()):
                more = resident - first.setdefault(node.pid, resident)
                grown[node.node] = max(grown[node.node], more)
        await asyncio.sleep(_LOOK_SECONDS)
