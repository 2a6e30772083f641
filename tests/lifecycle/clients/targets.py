"""The ways to store a number under a key: in the built-in store, in an instance of a class, and in a storage engine."""

import asyncio

import aegis_replication as aegis
from tests.lifecycle.clients.bank import commit
from tests.lifecycle.engines import Get, Put, Register


class Target:
    """One of these ways, with the client that takes it."""

    def __init__(self, db: aegis.Client) -> None:
        self.db = db

    async def write(self, key: str, number: int, timeout: float | None) -> None:
        raise NotImplementedError

    async def write_all(self, keys: list[str], number: int, timeout: float | None) -> None:
        """Write to several keys, if possible in one transaction."""
        await asyncio.gather(*(self.write(key, number, timeout) for key in keys), return_exceptions=True)

    async def read(self, key: str) -> int | None:
        raise NotImplementedError


class Keys(Target):
    async def write(self, key: str, number: int, timeout: float | None) -> None:
        await self.db.put(key, str(number), timeout=timeout)

    async def write_all(self, keys: list[str], number: int, timeout: float | None) -> None:
        batch = self.db.batch()
        for key in keys:
            batch.put(key, str(number))
        await batch.commit(timeout=timeout)

    async def read(self, key: str) -> int | None:
        return int(item.value) if (item := await self.db.get(key)) else None


class Instances(Target):
    async def write(self, key: str, number: int, timeout: float | None) -> None:
        await self.db.instance(Register, key, timeout=timeout).store(number)

    async def read(self, key: str) -> int | None:
        return await self.db.instance(Register, key).load()


class Commands(Target):
    async def write(self, key: str, number: int, timeout: float | None) -> None:
        await self.db.call(Put(key, b"%d" % number), timeout=timeout)

    async def write_all(self, keys: list[str], number: int, timeout: float | None) -> None:
        await commit(self.db, [Put(key, b"%d" % number) for key in keys], timeout or 10)

    async def read(self, key: str) -> int | None:
        return int(value) if (value := await self.db.query(Get(key))) else None
