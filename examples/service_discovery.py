"""Find live services: each registers under a lease, and disappears when it stops."""

import asyncio

import aegis_replication as aegis


async def main() -> None:
    async with aegis.open() as db, db.mirror("services/") as services:
        async with db.lease(ttl=10) as lease:
            await db.put("services/a", "10.0.0.7:80", lease=lease)
            await services.changed()
            print("live:", list(services.values()))
        await services.changed()
        print("live:", list(services.values()))


asyncio.run(main())
