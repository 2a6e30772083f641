"""Measure how long calls wait, and count elections, while the shard of an engine on RocksDB splits.

Three local nodes generate rows of 1 KiB in one shard. During its split, one caller writes to each half, and a third
queries all shards. The first election of the new shard isn't counted. It needs free space of nine times the state.

    python benchmarks/engine_splits.py [--mib 64 1024]
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Mapping
from itertools import takewhile
from pathlib import Path
from random import Random

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.storage_engine import Command, Query, Splittable, TransactionalEngine, handles

ROW_BYTES, TENANT_ROWS, TENANTS_PER_MIB = 1024, 64, 16
TENANTS_PER_STEP = 64  # of loading and of pruning
SHARD = 2
TIMEOUT_SECONDS = 600.0


class Generate(Command[None], tag=1):
    """Writes the first `rows` rows of each of these tenants."""

    tenants: list[int]
    rows: int


class Count(Query[int], tag=2):
    """Returns the number of rows."""


class Ping(Query[None], tag=3):
    """Does nothing, so that only its wait is measured."""


def key_of(tenant: int) -> bytes:
    """Return the key of a tenant, which is the prefix of its rows."""
    return b"%08d" % tenant


class RocksDB(TransactionalEngine, Splittable):
    """Consecutively numbered tenants with their rows. A checkpoint makes hard links.

    The metadata has the prefix "!", and so precedes the rows.
    """

    kind = "tenants-rocksdb"

    @handles(Generate)
    def _generate(self, command: Generate) -> None:
        for tenant in command.tenants:
            random = Random(tenant)
            self.put({key_of(tenant) + bytes([row]): random.randbytes(ROW_BYTES) for row in range(command.rows)})

    @handles(Ping)
    def _ping(self, query: Ping) -> None:
        pass

    def prune(self, after: int | None) -> int | None:
        """Delete those of the next tenants that belong to the other half."""
        tenants = range(after or 0, (after or 0) + TENANTS_PER_STEP)
        for tenant in tenants:
            if not self.replica.owns(key_of(tenant)):
                self.delete(key_of(tenant), key_of(tenant + 1))
        return tenants.stop if self.has_rows_from(key_of(tenants.stop)) else None

    def open(self, directory: Path) -> None:
        """Open or create the database."""
        import rocksdict

        options = rocksdict.Options(raw_mode=True)
        options.set_write_buffer_size(8 << 20)
        self.rocks, self.db = rocksdict, rocksdict.Rdict(str(directory / "db"), options)

    def digest(self) -> bytes:
        """Return only the last key of a row, so that no comparison adds to the measured pauses."""
        return next(iter(self.db.keys(backwards=True)), b"").partition(b"!")[0]

    def close(self) -> None:
        """Close the database."""
        self.db.close()

    def put(self, rows: Mapping[bytes, bytes]) -> None:
        """Store rows."""
        for key, value in rows.items():
            self.batch.put(key, value)

    def delete(self, start: bytes, end: bytes) -> None:
        """Delete a range of rows."""
        self.batch.delete_range(start, end)

    def has_rows_from(self, start: bytes) -> bool:
        """Return whether a row follows `start`. No open batch changes that, since all tenants exist before a split."""
        return any(self.db.keys(from_key=start))

    @handles(Count)
    def _count(self, query: Count) -> int:
        return sum(1 for _ in self.db.keys(from_key=key_of(0)))

    def begin(self) -> None:
        """Begin a batch."""
        self.batch = self.rocks.WriteBatch(raw_mode=True)

    def commit(self) -> None:
        """Write the batch."""
        self.db.write(self.batch)

    def save_metadata(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Store the node's metadata."""
        for key, value in changes.items():
            if value is None:
                self.batch.delete(b"!" + key)
            else:
                self.batch.put(b"!" + key, value)

    def load_metadata(self) -> dict[bytes, bytes]:
        """Return the node's metadata."""
        return {key[1:]: self.db[key] for key in takewhile(lambda key: key.startswith(b"!"), self.db.keys())}

    def flush(self) -> None:
        """Make all commits durable."""
        self.db.flush_wal(True)

    def checkpoint(self, directory: Path) -> None:
        """Link the files."""
        self.db.flush()  # the next call would wait for this with the GIL held
        self.rocks.Checkpoint(self.db).create_checkpoint(str(directory / "db"))


async def longest_ms(call: Callable[[], Awaitable[object]], operation: asyncio.Future[None]) -> int:
    """Repeat `call` until `operation` is done, and return the duration of the slowest one."""
    longest = 0.0
    while not operation.done():
        began = time.monotonic()
        await call()
        longest = max(longest, time.monotonic() - began)
        await asyncio.sleep(0.02)
    return round(1000 * longest)


async def measure(nodes: LocalProcesses, mib: int) -> list[int]:
    """Return the longest write to each half, the longest `query_all`, and the number of elections."""
    tenants = range(mib * TENANTS_PER_MIB)

    async def split_and_prune() -> None:
        await aegis.Cluster(db).split(SHARD, at=key_of(len(tenants) // 2), timeout=TIMEOUT_SECONDS)
        await db.query_all(Ping())

    async with aegis.connect(nodes.url, timeout=TIMEOUT_SECONDS) as db:
        for first in tenants[::TENANTS_PER_STEP]:
            await db.call_all(Generate([*tenants[first : first + TENANTS_PER_STEP]], TENANT_ROWS))
        await asyncio.to_thread(os.sync)
        await asyncio.to_thread(nodes.wait_caught_up, timeout=TIMEOUT_SECONDS)
        before, split = nodes.terms(), asyncio.create_task(split_and_prune())
        pauses = await asyncio.gather(
            longest_ms(lambda: db.call(Generate([0], 1), key=key_of(0)), split),
            longest_ms(lambda: db.call(Generate([tenants[-1]], 1), key=key_of(tenants[-1])), split),
            longest_ms(lambda: db.query_all(Ping()), split),
        )
        split.result()
        after, half = nodes.terms(), len(tenants) * TENANT_ROWS // 2
        if (counts := await db.query_all(Count())) != [half, half]:
            sys.exit(f"the shards have {counts} rows instead of {half} each")
        return [*pauses, sum(after[group] - term for group, term in before.items())]


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", nargs="+", type=int, default=[64], help="sizes of the shard (64)")
    asked = parser.parse_args()
    sharding = aegis.Sharding("range", shard_count=1, split_bytes=0, auto_rebalance=False)
    print("| MiB | Longest write, kept half, ms | New half, ms | Longest `query_all`, ms | Elections |")
    print("| ---: | ---: | ---: | ---: | ---: |")
    for mib in asked.mib:
        options = ["--state-machine", f"{Path(__file__).resolve()}:RocksDB"]
        with (
            tempfile.TemporaryDirectory(prefix="engine-splits-") as directory,
            LocalProcesses(Path(directory), sharding=sharding, options=options) as nodes,
        ):
            nodes.start_and_wait()
            numbers = asyncio.run(measure(nodes, mib))
        print(f"| {mib} | {' | '.join(map(str, numbers))} |", flush=True)


if __name__ == "__main__":
    main()
