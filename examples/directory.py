"""A user directory with a unique e-mail address, and pages of each city's users in the order in which they joined."""

import asyncio
from dataclasses import dataclass, replace
from datetime import UTC, datetime

import aegis_replication as aegis


@dataclass
class User:
    email: str
    city: str
    joined: datetime


def march(day: int) -> datetime:
    return datetime(2026, 3, day, tzinfo=UTC)


async def main() -> None:
    async with aegis.LocalCluster(3, shards=4) as cluster:
        indexes = [aegis.Index("email", unique=True), aegis.Index("city", "joined")]
        users = cluster.client().collection("users/", User, key=int, indexes=indexes)
        await users.build_indexes()

        for number, city in enumerate(["York", "Leeds", "York", "York/East", "York", "York", "York"], start=1):
            await users.put(number, User(f"user{number}@example.org", city, march(20 - number)))

        try:
            await users.put(8, User("user1@example.org", "Hull", march(21)))
        except aegis.UniqueViolation as error:
            print("refused:", error)

        cursor = None  # text that a web service can put into the link to the next page
        while True:
            page = await users.find(city="York", limit=2, cursor=cursor)
            print("a page of York:", [entry.key for entry in page])
            if (cursor := page.cursor) is None:
                break

        recent = await users.find(city="York", joined=aegis.Interval(march(15)), reverse=True)
        print("since 15 March, newest first:", [entry.key for entry in recent])

        if found := await users.find_one(email="user3@example.org"):
            await users.cas(found.key, replace(found.value, city="Leeds"), expect_version=found.version)
        print("after a move, York has", await users.count(city="York"), "and Leeds", await users.count(city="Leeds"))


asyncio.run(main())
