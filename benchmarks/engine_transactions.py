"""Measure what transactions across the shards of a storage engine cost, and what they take from plain commands.

Two clusters of three node processes run the sharded SQL example with four shards, one of them without `trial`. The
cases take turns, and each figure is the median of its rounds. A transaction changes one row in each of two shards.

    python benchmarks/engine_transactions.py [--seconds 2] [--rounds 5] [--callers 32]
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from random import Random
from statistics import median

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.shard.catalog import Sharding
from aegis_replication.storage_engine import StorageEngine

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "examples"))

from sharded_sql_engine import TenantsEngine  # noqa: E402
from sql_engine import Execute  # noqa: E402

ADD = Execute("update counter set value = value + 1")


class WithoutTrial(TenantsEngine):
    """The example's engine, unable to take part in transactions."""

    trial = StorageEngine.trial


@asynccontextmanager
async def cluster_of(engine: type[StorageEngine]) -> AsyncIterator[aegis.Client]:
    """Start a cluster with a counter in each shard, and yield its client."""
    with (
        tempfile.TemporaryDirectory(prefix="engine-transactions-") as directory,
        LocalProcesses(
            Path(directory),
            sharding=Sharding("hash", shard_count=4, split_bytes=0, auto_rebalance=False),
            options=["--state-machine", f"engine_transactions:{engine.__name__}"],
            environment={"PYTHONPATH": os.pathsep.join(filter(None, (str(HERE), os.environ.get("PYTHONPATH"))))},
        ) as nodes,
    ):
        await asyncio.to_thread(nodes.start)
        async with aegis.connect(nodes.url, timeout=30) as db:
            for shard in (await asyncio.to_thread(nodes.wait_at_rest)).shards:
                await db.call(Execute("create table counter as select 0 as value"), shard=shard.id)
            yield db


async def measure(db: aegis.Client, percent: int, seconds: float, callers: int) -> list[float]:
    """Return the rate and the p99 in milliseconds of plain commands, and then those of transactions."""
    shards, coordinator = [shard.id for shard in await db.shard_map() or ()], aegis.TransactionCoordinator(db)
    plain, transactions = list[float](), list[float]()
    random, numbers, began = Random(0), count(), time.perf_counter()

    async def call() -> None:
        while (asked := time.perf_counter()) < began + seconds:
            if next(numbers) % 100 < percent:
                tx = await coordinator.begin()
                for shard in random.sample(shards, 2):
                    await tx.execute_on_shard(shard, ADD)
                await tx.commit()
                transactions.append(time.perf_counter() - asked)
            else:
                await db.call(ADD, shard=random.choice(shards))
                plain.append(time.perf_counter() - asked)

    await asyncio.gather(*(call() for _ in range(callers)))
    took = time.perf_counter() - began
    return [len(plain) / took, p99_ms(plain), len(transactions) / took, p99_ms(transactions)]


def p99_ms(waits: list[float]) -> float:
    """Return the 99th percentile of `waits`, or 0 if there are none."""
    return 1000 * sorted(waits)[len(waits) * 99 // 100] if waits else 0


async def compare(seconds: float, rounds: int, callers: int) -> None:
    """Print a Markdown table with a row for each case."""
    async with cluster_of(WithoutTrial) as without, cluster_of(TenantsEngine) as db:
        cases = {"0 %, without `trial`": (without, 0), "0 %": (db, 0), "1 %": (db, 1), "100 %": (db, 100)}
        for case in cases.values():  # opens the sessions
            await measure(*case, seconds / 10, callers)
        runs = [{name: await measure(*case, seconds, callers) for name, case in cases.items()} for _ in range(rounds)]
    print("| Transactions | Plain commands/s | Their p99, ms | Transactions/s | Their p99, ms | Plain rate to 0 % |")
    print("| --- | ---: | ---: | ---: | ---: | ---: |")
    for name in cases:
        cells = [f"{each:,.0f}" if each else "-" for each in map(median, zip(*(run[name] for run in runs)))]
        ratio = median(run[name][0] / run["0 %"][0] for run in runs)
        print(f"| {name} | {' | '.join(cells)} | {f'{ratio:.2f}' if ratio else '-'} |")


def main() -> None:
    """Run the comparison with the options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2.0, help="the duration of a case in one round (2)")
    parser.add_argument("--rounds", type=int, default=5, help="how often each case runs (5)")
    parser.add_argument("--callers", type=int, default=32, help="the number of concurrent calls (32)")
    asyncio.run(compare(**vars(parser.parse_args())))


if __name__ == "__main__":
    main()
