"""The workload "shared": the clients of a shared directory mostly repeat reads, while its node is killed and paused."""

import asyncio
import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final

from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._client.sharing.client import SharedClient
from aegis_replication._database.opening import open as open_database
from aegis_replication._tools.verify.history import History, Record
from aegis_replication._tools.verify.plan import ENABLE_SHARDS, Fault
from aegis_replication._tools.verify.register import TIMEOUT_SECONDS, BlockingRegisterClient, RegisterClient
from aegis_replication.cluster import Cluster
from aegis_replication.config.sharding import ShardCount
from aegis_replication.errors import DeadlineExceeded, DirectoryInUse, Retryable
from aegis_replication.storage.base import StoreKind
from aegis_replication.storage.directory import LOCK_NAME

SHARED_FAULTS: Final = ("kill", "pause")
"""The faults that a shared directory can have, besides ENABLE_SHARDS."""

_PAUSE_SECONDS_MAX: Final = 0.004
_NODE_PAUSE_SECONDS_MAX: Final = 1.0  # a lone node has no election to provoke
_START_SECONDS_MAX: Final = 60.0
_GET_SHARE: Final = 0.8
_GET_MANY_SHARE: Final = 0.1  # the rest are the requests of the register workload
_KEYS_PER_GET_MANY: Final = 3


class _Reader(RegisterClient):
    """A client that mostly reads."""

    async def run_one(self) -> None:
        chance = self._random.random()
        if chance < _GET_SHARE:
            await self.read(self._random.choice(self._keys))
        elif chance < _GET_SHARE + _GET_MANY_SHARE:
            await self._read_several(self._random.choices(self._keys, k=_KEYS_PER_GET_MANY))
        else:
            await super().run_one()

    async def _read_several(self, keys: list[str]) -> None:
        """Record a successful `get_many` as a read of each key."""
        called = time.monotonic_ns()
        with contextlib.suppress(Retryable, DeadlineExceeded):
            found, returned = await self._database.get_many(keys), time.monotonic_ns()
            for key, item in dict(zip(keys, found, strict=True)).items():
                value = None if item is None else item.value.decode()
                self._history.records.append(Record(self.name, key, "get", called, "ok", returned, result=value))


class _BlockingReader(BlockingRegisterClient, _Reader):
    """A `_Reader` whose calls block a thread of its own."""


class SharedRun:
    """Runs the workload on a new shared directory. Each client has its own connections and its own kept results."""

    def __init__(self, root: Path, store: StoreKind, keys: int, seed: int, say: Callable[[str], None]) -> None:
        self._root, self._store, self._seed, self._say = root, store, seed, say
        self._keys = [f"r{number}" for number in range(keys)]
        self._random = Random(f"{seed}/shared")
        self._ended = asyncio.Event()
        self.history = History()
        self.done = Counter[str]()  # the faults
        self.shards = 0  # at the end
        self.repeated_reads = 0  # the calls that needed no request

    async def run(self, clients: int, seconds: float, faults: Sequence[Fault], shards: ShardCount | None) -> bool:
        """Run the clients under `faults`. Return whether every key could be read afterwards.

        Only the time in which the node serves counts, because clients need some of it to begin repeating reads.
        """
        async with self._open(shared=True) as operator, asyncio.TaskGroup() as group:
            await self._wait_for_node(operator)
            for number in range(1, clients + 1):
                group.create_task(self._run_client(number))
            served_s = 0.0
            for fault in faults:
                await asyncio.sleep(fault.at_s - served_s)
                served_s = fault.at_s
                self._say(f"{served_s:.1f} s: {await self._inject(fault, operator, shards)}")
                self.done[fault.kind] += 1
                await self._wait_for_node(operator)
            await asyncio.sleep(seconds - served_s)
            self._ended.set()
            if self.done[ENABLE_SHARDS]:
                self.shards = len((await Cluster(operator).shards()).shards)
            last = History()
            for key in self._keys:
                await RegisterClient("c0", operator, self._keys, last, self._random).read(key)
        await asyncio.to_thread(SharedFiles(str(self._root)).stop, "stop")
        self.history.records += last.records
        return last.count("ok") == len(self._keys)

    async def _wait_for_node(self, operator: SharedClient) -> None:
        """Return when a node answers, so that the lock file names it."""
        await operator.get(self._keys[0], consistency="quorum", timeout=_START_SECONDS_MAX)

    def _open(self, *, shared: bool) -> Any:
        """Return the database, not yet started."""
        return open_database(self._root, shared=shared, store=self._store, timeout=TIMEOUT_SECONDS)

    async def _run_client(self, number: int) -> None:
        """Make one call at a time until the run ends. Every other client blocks."""
        database: SharedClient = self._open(shared=True)
        random, kind = Random(f"{self._seed}/client {number}"), _Reader if number % 2 else _BlockingReader
        client = kind(f"c{number}", database, self._keys, self.history, random)
        try:
            while not self._ended.is_set():
                await client.run_one()
                await asyncio.sleep(random.uniform(0.0, _PAUSE_SECONDS_MAX))
        finally:
            self.repeated_reads += database._repeated_reads
            await (client.close() if isinstance(client, _BlockingReader) else database.close())

    async def _inject(self, fault: Fault, operator: SharedClient, shards: ShardCount | None) -> str:
        """Inject a fault, wait for its end, and return its description."""
        if fault.kind == ENABLE_SHARDS:
            assert shards is not None, "the plan was not validated"
            await Cluster(operator).enable_shards(shards, wait=False)
            return "enabled shards"
        node = int((self._root / LOCK_NAME).read_text().split()[0])
        if fault.kind == "pause":
            seconds = min(fault.lasts_s, _NODE_PAUSE_SECONDS_MAX)
            os.kill(node, signal.SIGSTOP)
            try:
                await asyncio.sleep(seconds)
            finally:
                os.kill(node, signal.SIGCONT)
            return f"paused the node for {seconds:.1f} s"
        sent = signal.SIGKILL if fault.hits_leader else signal.SIGTERM
        os.kill(node, sent)
        has_written = await self._write_without_sharing()
        return f"sent {sent.name} to the node" + ", and wrote after a plain open" * has_written

    async def _write_without_sharing(self) -> bool:
        """Change keys through a plain `open`. Return False if a node has the directory."""
        await asyncio.sleep(0.05)  # enough for a node to end, and too short for the next to start
        with contextlib.suppress(DirectoryInUse):
            async with self._open(shared=False) as database:
                name = f"c{101 + self.done['kill']}"  # the values that a client writes depend on its number
                client = RegisterClient(name, database, self._keys, self.history, self._random)
                for _ in range(4 * len(self._keys[:10])):
                    await client.run_one()
            return True
        return False
