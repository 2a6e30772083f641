"""A client for any release since 0.4.0, which fails if a write is lost, repeated or left without an answer.

Usage: counting_client.py URL keys|accounts|tables|plain|transactional NAME. It prints its release and then a dot for
each round of writes, until its standard input ends. The accounts are those of examples/sqlite_machine.py, the tables
those of counting_tables.py, and the last two kinds are the engines of counting_engines.py.
"""

import asyncio
import sys

from sqlite_machine import Balance, Deposit

import aegis_replication as aegis


async def count_in_key(db, name: str, expected: int) -> None:
    assert await db.increment(name) == expected
    assert int((await db.get(name)).value) == expected


async def count_in_account(db, name: str, expected: int) -> None:
    assert await db.call(Deposit(name, 1)) == expected
    assert await db.query(Balance(name)) == expected


async def count_in_engine(db, name: str, expected: int) -> None:
    from counting_engines import Count, Increment  # 0.4.0 has no storage engines

    assert await db.call(Increment(name), key=name) == expected
    assert await db.query(Count(name), key=name) == expected


async def count_in_table(db, name: str, expected: int) -> None:
    from counting_tables import Tables  # which needs 0.11.0

    assert await db.machine(Tables).increment(name) == expected
    assert await db.machine(Tables).count(name) == expected


async def main(url: str, kind: str, name: str) -> None:
    count = {"keys": count_in_key, "accounts": count_in_account, "tables": count_in_table}.get(kind, count_in_engine)
    ending = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
    print(aegis.__version__, flush=True)
    async with aegis.connect(url, timeout=60) as db:
        rounds = 0
        while not ending.done():
            rounds += 1
            await asyncio.gather(*(count(db, f"{number}/{name}", rounds) for number in range(16)))
            print(end=".", flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
