"""Fixtures for a collection of users with built indexes, in one group and in shards."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import Index

BY_EMAIL, BY_CITY = Index("email", unique=True), Index("city")


@dataclass
class User:
    email: str | None
    city: str = "York"


@pytest.fixture(params=[{}, {"shards": 3}], ids=["one group", "shards"], name="db")
async def _db(request: pytest.FixtureRequest) -> AsyncIterator[aegis.Client]:
    async with aegis.open(**request.param) as database:
        yield database


one_group = pytest.mark.parametrize("db", [{}], indirect=True, ids=["one group"])


@pytest.fixture(name="users")
async def _users(db: aegis.Client) -> Any:
    users = db.collection("users/", User, indexes=[BY_EMAIL, BY_CITY])
    await users.build_indexes()
    return users


@pytest.fixture(name="old")
def _old(db: aegis.Client) -> Any:
    """The collection as a release without the declaration has it."""
    return db.collection("users/", User)


async def found(source: Any, **query: Any) -> list[str]:
    return [entry.key for entry in await source.find(**query)]
