"""Reload the configuration when it changes."""

import asyncio

import aegis_replication as aegis


async def main() -> None:
    async with aegis.open() as db:
        await db.put("cfg/level", "info")
        async with db.mirror("cfg/") as config:
            print("level:", config["cfg/level"].decode())
            await db.put("cfg/level", "debug")  # usually by another program
            await config.changed()
            print("level:", config["cfg/level"].decode())


asyncio.run(main())
