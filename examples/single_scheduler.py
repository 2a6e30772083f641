"""Elect one scheduler among workers. The fence rejects the writes of a deposed scheduler."""

import asyncio

import aegis_replication as aegis


async def work(db: aegis.Client, name: str) -> None:
    async with db.election("scheduler").campaign(name) as held:
        print(name, "schedules with token", held.token)
        await db.batch().fence(held).put(f"jobs/{held.token}", name).commit()


async def main() -> None:
    async with aegis.open() as db:
        await asyncio.gather(*(work(db, name) for name in ("ada", "bob", "eve")))
        print("jobs:", await db.count(prefix="jobs/"))


asyncio.run(main())
