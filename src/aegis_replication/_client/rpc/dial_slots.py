"""Limits the concurrent handshakes of all clients of one event loop with one address.

Hundreds of handshakes that share a processor all finish late, so the node would time all of them out.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

SLOTS: Final = 64

_slots: "WeakValueDictionary[tuple[int, str], asyncio.Semaphore]" = WeakValueDictionary()


@asynccontextmanager
async def dial_slot(address: str, seconds_max: float) -> AsyncIterator[None]:
    """Wait for a free slot for `address`, and hold it until the block ends or `seconds_max` have passed."""
    loop = asyncio.get_running_loop()
    slots = _slots.setdefault((id(loop), address), asyncio.Semaphore(SLOTS))
    await slots.acquire()
    with ExitStack() as held:
        held.callback(slots.release)
        held.callback(loop.call_later(seconds_max, held.close).cancel)
        yield
