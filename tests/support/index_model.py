"""A table of users in SQLite, which says what an indexed collection must return."""

import sqlite3
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import msgspec

from aegis_replication import Interval

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
FIELDS = ("email", "city", "age", "joined", "home.floor")


@dataclass(frozen=True)
class Home:
    floor: int


@dataclass(frozen=True)
class User:
    email: str | None
    city: str | None
    age: int | None
    joined: datetime
    home: Home
    note: int  # not indexed


def field_of(user: User, field: str) -> Any:
    """Return the value of one of FIELDS."""
    return user.home.floor if field == "home.floor" else getattr(user, field)


def _to_sql(value: Any) -> Any:
    """Return a value that SQLite orders as Python orders `value`."""
    if isinstance(value, datetime):
        return (value - EPOCH) // timedelta(microseconds=1)
    return value.bytes if isinstance(value, UUID) else value


def _columns(fields: Iterable[str], suffix: str = "") -> str:
    return ", ".join(f'"{field}"{suffix}' for field in fields)


class Table:
    """The users by key. SQLite decides uniqueness, matches and order; a key has one or two parts."""

    def __init__(self) -> None:
        self.sql = sqlite3.connect(":memory:", isolation_level=None)
        self.sql.execute(f"CREATE TABLE users (k1, k2, {_columns(FIELDS)}, json, expires, PRIMARY KEY (k1, k2))")
        self._keys: dict[tuple[Any, Any], Any] = {}

    def _key_columns(self, key: Any) -> tuple[Any, Any]:
        first, second = map(_to_sql, key if isinstance(key, tuple) else (key, 0))
        self._keys[first, second] = key
        return first, second

    def _select(self, rest: str, arguments: Iterable[Any]) -> list[tuple[Any, User]]:
        rows = self.sql.execute(f"SELECT k1, k2, json FROM users {rest}", [*arguments])
        return [(self._keys[k1, k2], msgspec.json.decode(json, type=User)) for k1, k2, json in rows]

    def add_unique(self, fields: tuple[str, ...]) -> bool:
        """Add a unique index, and return True; return False if there are duplicates."""
        try:
            self.sql.execute(f'CREATE UNIQUE INDEX "{fields}" ON users ({_columns(fields)})')
        except sqlite3.IntegrityError:
            return False
        return True

    def drop_unique(self, fields: tuple[str, ...]) -> None:
        """Drop the unique index on `fields`, if there is one."""
        self.sql.execute(f'DROP INDEX IF EXISTS "{fields}"')

    def put(self, key: Any, user: User | None, expires: int | str | None = None) -> bool:
        """Set `key` until `expire(expires)`, or delete it if `user` is None. Return False for a duplicate."""
        if user is None:
            self.sql.execute("DELETE FROM users WHERE k1 = ? AND k2 = ?", self._key_columns(key))
            return True
        values = [*(_to_sql(field_of(user, field)) for field in FIELDS), msgspec.json.encode(user), expires]
        marks = ", ".join("?" * len(values))
        try:
            self.sql.execute(
                f"INSERT INTO users VALUES (?, ?, {marks}) "
                f"ON CONFLICT (k1, k2) DO UPDATE SET ({_columns(FIELDS)}, json, expires) = ({marks})",
                [*self._key_columns(key), *values, *values],
            )
        except sqlite3.IntegrityError:
            return False
        return True

    def expire(self, expires: int | str) -> None:
        """Delete the users that were put with this value of `expires`."""
        self.sql.execute("DELETE FROM users WHERE expires = ?", [expires])

    def get(self, key: Any) -> User | None:
        """Return the user at `key`, or None."""
        return next((user for _, user in self._select("WHERE k1 = ? AND k2 = ?", self._key_columns(key))), None)

    def find(
        self, where: Mapping[str, Any], order: tuple[str, ...] = (), *, reverse: bool = False
    ) -> list[tuple[Any, User]]:
        """Return the keys and users that match `where`, sorted by the fields `order` and then by key."""
        tests: list[tuple[str, Any]] = [("?", True)]
        for field, value in where.items():
            if isinstance(value, Interval):
                bounds = [(f'"{field}" >= ?', value.start), (f'"{field}" < ?', value.end)]
                tests += [(test, bound) for test, bound in bounds if bound is not None]
            else:
                tests.append((f'"{field}" IS ?', value))
        condition = " AND ".join(test for test, _ in tests)
        ordering = _columns([*order, "k1", "k2"], " DESC" if reverse else "")
        return self._select(f"WHERE {condition} ORDER BY {ordering}", [_to_sql(value) for _, value in tests])
