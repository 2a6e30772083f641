"""A closed-loop load generator that uses the client library.

Run as `python -m aegis_replication._tools.bench.api_load`. Like `load`, it reads a msgpack LoadPlan from standard input
and prints a msgpack LoadResult.
"""

import asyncio
import gc
import sys
import time
from array import array
from importlib import import_module
from importlib.util import find_spec
from secrets import token_bytes

import msgspec

from aegis_replication._client.client import Client, connect
from aegis_replication._tools.bench.load import LoadPlan, LoadResult, measuring


class ApiLoad:
    """`clients` tasks that share one Client; each has its own keys, so their last values are known."""

    def __init__(self, plan: LoadPlan, client: Client) -> None:
        self.plan, self.client = plan, client
        self.latencies = array("d")
        self.acknowledged: dict[str, bytes] = {}
        self.stopping = False

    async def run(self) -> LoadResult:
        """Warm up, measure, drain, read back."""
        plan, result = self.plan, LoadResult()
        entries_before = plan.leaders.total(lambda group: group.committed_index)
        tasks = [asyncio.create_task(self._call_until_stopped(number)) for number in range(plan.clients)]
        await asyncio.sleep(plan.warmup_seconds)
        with measuring(result, self.latencies):
            await asyncio.sleep(plan.seconds)
        self.stopping = True
        calls = sum(await asyncio.gather(*tasks))
        if not plan.reads:
            result.commands_per_entry = calls / max(
                plan.leaders.total(lambda group: group.committed_index) - entries_before, 1
            )
        await self._read_back(result)
        return result

    async def _call_until_stopped(self, number: int) -> int:
        """Make one call after the other until the load stops, and return how many."""
        plan, client, clock = self.plan, self.client, time.perf_counter
        share = max(plan.keys // plan.clients, 1)
        keys = [f"{number * share + i:012d}" for i in range(share)]
        tail = token_bytes(plan.value_bytes - 8)
        count = 0
        while not self.stopping:
            key = keys[count % share]
            count += 1
            started = clock()
            if plan.reads:
                await client.get(key)
            else:
                value = count.to_bytes(8, "little") + tail
                await client.put(key, value)
                self.acknowledged[key] = value
            self.latencies.append(clock() - started)
        return count

    async def _read_back(self, result: LoadResult) -> None:
        keys = list(self.acknowledged)
        for first in range(0, len(keys), 200):
            part = keys[first : first + 200]
            for key, item in zip(part, await self.client.get_many(part), strict=True):
                result.keys_read_back += 1
                if item is None or item.value != self.acknowledged[key]:
                    result.keys_wrong += 1


async def _run_load(plan: LoadPlan) -> LoadResult:
    async with connect(
        plan.leaders.first_address, tls=plan.leaders.tls, token=plan.leaders.token, insecure=plan.leaders.insecure
    ) as client:
        gc.collect()
        gc.freeze()
        gc.disable()
        return await ApiLoad(plan, client).run()


def main() -> None:
    """Read a plan, run it, print the result."""
    plan = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=LoadPlan)
    run = import_module("uvloop").run if find_spec("uvloop") is not None else asyncio.run
    sys.stdout.buffer.write(msgspec.msgpack.encode(run(_run_load(plan))))


if __name__ == "__main__":
    main()
