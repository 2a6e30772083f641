"""Wait for a condition by polling."""

import asyncio
import math
from collections.abc import Awaitable, Callable


async def wait_until[Result](
    probe: Callable[[], Awaitable[Result]], *, seconds: float = math.inf, interval: float = 0.1
) -> Result:
    """Call `probe` until it returns a true value or `seconds` have passed, and return its last result.

    `probe` runs at least once, and the deadline never cancels it.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + seconds
    while True:
        if (result := await probe()) or clock() >= deadline:
            return result
        await asyncio.sleep(interval)
