"""Deposit into accounts on 8 shards while a node joins, a shard splits and a node is killed.

python examples/sharded_accounts.py [ACCOUNTS]  # 500 by default; try 100000
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable

import aegis_replication as aegis
from aegis_replication.cluster import Cluster

NAMES = [f"account/{number}" for number in range(int(sys.argv[1]) if sys.argv[1:] else 500)]


class Account(aegis.StateMachine):
    balance: int = 0

    @aegis.command
    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


async def for_all(calls: dict[str, Callable[[str], Awaitable[int]]]) -> set[int]:
    """Make the calls in turns, for 500 names at a time. Print their rates, and return the last call's results."""
    results, seconds = {label: set[int]() for label in calls}, dict.fromkeys(calls, 0.0)
    for first in range(0, len(NAMES), 500):
        for label, call in calls.items():
            began = time.perf_counter()
            results[label].update(await asyncio.gather(*map(call, NAMES[first : first + 500])))
            seconds[label] += time.perf_counter() - began
    print(*(f"{label}: {len(NAMES) / spent:,.0f} commands a second" for label, spent in seconds.items()), sep="\n")
    return results.popitem()[1]


async def disturb(local: aegis.LocalCluster, db: aegis.Client) -> None:
    print("joined:", await local.add_node())
    await Cluster(db).wait_at_rest()
    print("shards after a split:", len((await Cluster(db).split(await db.shard_of(NAMES[0]))).shards))
    await local.kill("n1")


async def main() -> None:
    async with aegis.LocalCluster(3, shards=8, machines=[Account], timeout=60) as local:
        db = local.client()
        deposit = lambda name: db.instance(Account, name).deposit(5)  # noqa: E731
        balances = [await for_all({"put": lambda name: db.put(name, "5"), "deposit": deposit})]
        disturbing, is_last = asyncio.create_task(disturb(local, db)), False
        while not is_last:
            is_last = bool((await asyncio.wait([disturbing], timeout=0.2))[0])
            balances.append(await for_all({"deposit, disturbed": deposit}))
        await disturbing
        print("accounts:", len([key async for key in db.instances(Account)]))
        print("each deposit was counted once:", balances == [{5 * (turn + 1)} for turn in range(len(balances))])


asyncio.run(main())
