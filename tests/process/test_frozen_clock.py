"""Keys expire and leases are renewed during and after a test that freezes `time.monotonic`, as freezegun does."""

import subprocess
import sys

# A process of its own, because pytest's has event loops with another clock.
PROGRAM = """
import asyncio, time
from unittest import mock
import aegis_replication as aegis

frozen = mock.patch("time.monotonic", lambda: 1_577_836_800.0)
with frozen:
    from aegis_replication import sync

async def read_until_expired():
    async with aegis.open() as db:
        await db.put("login", "ada", ttl=0.2)
        timer = db.node.timer
        with frozen:
            timer._handle.cancel()
            timer._fire()
            await db.put("other", "value")
        while await db.get("login"):
            await asyncio.sleep(0.01)

asyncio.run(read_until_expired())

with sync.open() as db:
    with frozen, db.watch("login") as watch:
        db.put("login", "ada", ttl=0.2)
        print(*(next(watch).kind for _ in range(2)))
"""


def test_keys_expire_although_the_clock_was_frozen():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)

    assert (done.stdout, done.stderr) == ("put expire\n", "")
