"""The background work of queues and indexes that a closing client waits for.

A client imports their code only when it uses them. Closing must import nothing, since it may run at the program's exit.
"""

import asyncio
from typing import Final
from weakref import WeakKeyDictionary, WeakSet

from aegis_replication._client.queue_state import Finishing, QueueState
from aegis_replication._client.rpc.exchange import Exchange

RELEASE_SECONDS: Final = 1.0  # how long a stopping worker waits for its job's return, and a client for its claims
CLOSE_SECONDS: Final = 1.0  # how long a closing client keeps sweeping


async def finish_claims(queues: QueueState[object, Finishing], exchange: Exchange) -> None:
    """Before a client closes, withdraw its claims, and wait up to its timeout for the writes that end its jobs."""
    queues.held_jobs.begin_closing()
    if claimers := [*queues.claimers.values()]:
        await asyncio.wait([exchange.spawn(each.finish()) for each in claimers], timeout=RELEASE_SECONDS)
    await queues.held_jobs.wait()


class Sweeps:
    """The removals of stale index entries by one client."""

    def __init__(self) -> None:
        self.due: dict[bytes, int] = {}  # the steps that no sweep has begun, by the `sweep_key` of their index
        self.debts: dict[bytes, int] = {}  # the bytes that sweeps have read in excess, by the prefix of a collection
        self.tasks = WeakSet[asyncio.Task[None]]()  # weak, because a task refers to the client


SWEEPS: Final = WeakKeyDictionary[object, Sweeps]()  # by the client's Exchange; a forked child has a new one


async def finish_sweeps(exchange: Exchange) -> None:
    """Before a client closes, wait briefly for its removals of stale entries. Repairs aren't waited for."""
    if (sweeps := SWEEPS.get(exchange)) and (running := [each for each in sweeps.tasks if not each.done()]):
        await asyncio.wait(running, timeout=CLOSE_SECONDS)
