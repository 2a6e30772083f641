"""Three versions of an application that stores users, and the processes that run them."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

import aegis_replication as aegis

PREFIX = "users/"
BY_EMAIL, BY_CITY = aegis.Index("email", unique=True), aegis.Index("city")
BY_BADGE, BY_TIER = aegis.Index("badge", unique=True), aegis.Index("city", "tier", "age")


class User(msgspec.Struct, frozen=True):
    """The record of the first two versions."""

    email: str | None
    city: str
    age: int | None


class Member(User, frozen=True):
    """The record of the third version, which reads the others' records with these defaults."""

    tier: int = 0
    badge: str | None = None


class Version(NamedTuple):
    name: str
    kind: type[User]
    indexes: tuple[aegis.Index, ...]

    def view_of(self, record: Member) -> User:
        """Return the fields of `record` that this version knows."""
        return self.kind(*[getattr(record, field) for field in self.kind.__struct_fields__])


V1 = Version("v1", User, ())
V2 = Version("v2", User, (BY_EMAIL, BY_CITY))
V3 = Version("v3", Member, (BY_TIER, BY_BADGE, BY_EMAIL))
V3_WITHOUT_EMAIL = V3._replace(indexes=(BY_TIER, BY_BADGE))


class Instance:
    """One process of the application, with a client of its own."""

    def __init__(self, name: str, version: Version, db: aegis.Client) -> None:
        self.name, self.version, self.db = name, version, db
        self.users: Any = db.collection(PREFIX, version.kind, key=int, indexes=version.indexes)

    def __str__(self) -> str:
        return f"{self.name} ({self.version.name})"

    async def commit_raw(self, records: Mapping[int, Member | None]) -> None:
        """Set or remove `records` in a batch of raw keys."""
        batch = self.db.batch()
        for key, record in records.items():
            name = self.users.key(key)
            batch = batch.put(name, msgspec.json.encode(record)) if record else batch.delete(name)
        await batch.commit()

    async def transact(self, records: Mapping[int, Member | None], **options: Any) -> None:
        """Set or remove `records` through the collection, in one transaction. `options` are those of `put`."""

        async def attempt(tx: aegis.Transaction) -> None:
            users = self.users.within(tx)
            for key, record in records.items():
                await (users.put(key, self.version.view_of(record), **options) if record else users.delete(key))

        await self.db.transact(attempt)
