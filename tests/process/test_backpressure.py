"""Tests of backpressure: a leader whose followers hang bounds its memory, rejects writes, and recovers."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from aegis_replication._client.client import connect
from aegis_replication.errors import OutcomeUnknown, Overloaded
from tests.support.waiting import start_all

HUNG_SECONDS = 60.0
MEBIBYTE = 1024 * 1024
LIMIT_BYTES = 4 * MEBIBYTE
VALUE_BYTES = 60 * 1024  # larger requests wait for their turn in the client, and the leader refuses none of them
WRITES = 1000  # fifteen times the limit


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.linux
@pytest.mark.long
async def test_leader_with_hung_followers_bounds_memory_rejects_writes_and_recovers(cluster_of, monkeypatch):
    monkeypatch.setenv("AEGIS_RAFT__MAX_UNCOMMITTED_BYTES", str(LIMIT_BYTES))
    monkeypatch.setenv("AEGIS_RAFT__ELECTION_TIMEOUT_MIN", "60000")  # it is to lead while the test presses it
    cluster = cluster_of(changed="calm")
    leader = await asyncio.to_thread(start_all, cluster)
    followers = [node for name, node in cluster.nodes.items() if name != leader]
    pid = cluster.nodes[leader].pid
    answered: dict[str, int] = {"written": 0, "overloaded": 0, "withdrawn": 0, "otherwise": 0, "unknown": 0}
    written: dict[str, bytes] = {}

    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
        # Warm: the session, the connection's buffers, and what a process takes anyway.
        await asyncio.gather(*(database.put(f"warm/{n}", bytes(VALUE_BYTES)) for n in range(100)))
        before_bytes = resident_bytes(pid)
        for follower in followers:
            os.kill(follower.pid, signal.SIGSTOP)

        async def write(number: int, timeout: float) -> None:
            key, value = f"k/{number}", number.to_bytes(8, "big") * (VALUE_BYTES // 8)
            try:
                await database.put(key, value, timeout=timeout)
            except Overloaded as error:
                cause = "withdrawn" if "withdrawn" in str(error) else "otherwise"
                answered["overloaded" if "not yet committed" in str(error) else cause] += 1
            except OutcomeUnknown:
                answered["unknown"] += 1
            else:
                answered["written"] += 1
                written[key] = value

        largest_bytes, timeout = before_bytes, 3.0
        while not answered["overloaded"] and timeout < HUNG_SECONDS:  # a busy machine may answer nobody so soon
            writes = asyncio.gather(*(write(number, timeout) for number in range(WRITES)))
            while not writes.done():
                largest_bytes = max(largest_bytes, resident_bytes(pid))
                await asyncio.sleep(0.05)
            await writes
            timeout *= 2
        under_pressure = dict(answered)
        for follower in followers:
            os.kill(follower.pid, signal.SIGCONT)
        for number in range(WRITES, WRITES + 50):
            await write(number, HUNG_SECONDS)
        found = await database.get_many(sorted(written), timeout=HUNG_SECONDS)

    # What it holds, what its connections hold, and what the allocator keeps; without the limit it is 64 MiB and more.
    assert largest_bytes - before_bytes < 40 * MEBIBYTE, f"{(largest_bytes - before_bytes) / MEBIBYTE:.0f} MiB more"
    # How many are refused, and how many have no answer in their time, is the machine's affair.
    assert under_pressure["overloaded"] > 0 == under_pressure["otherwise"], under_pressure
    assert answered["written"] >= 50, answered
    assert [item.value for item in found] == [written[key] for key in sorted(written)]
