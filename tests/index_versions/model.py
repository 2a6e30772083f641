"""What the database must hold: the records in SQLite, and the indexes that are known to be built."""

import sqlite3
from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import asdict, astuple

import aegis_replication as aegis
from tests.index_versions.versions import Member, User

Row = tuple[int, Member]


class Table:
    """The records as the third version reads them. Invalid records are in `invalid`, and match no query."""

    def __init__(self, original: "Table | None" = None) -> None:
        self._sql = sqlite3.connect(":memory:", isolation_level=None)
        self.invalid: set[int] = {*original.invalid} if original else set()
        if original:
            original._sql.backup(self._sql)
        else:
            self._sql.execute("CREATE TABLE users (key INTEGER PRIMARY KEY, email, city, age, tier, badge)")

    def close(self) -> None:
        self._sql.close()

    def set(self, key: int, record: User | None) -> None:
        """Replace the record at `key`, or remove it."""
        self.invalid.discard(key)
        self._sql.execute("DELETE FROM users WHERE key = ?", [key])
        if record:
            self._sql.execute("INSERT INTO users VALUES (?, ?, ?, ?, ?, ?)", [key, *astuple(Member(**asdict(record)))])

    def damage(self, key: int) -> None:
        """Replace the record at `key` with an invalid one."""
        self.set(key, None)
        self.invalid.add(key)

    def get(self, key: int) -> Member | None:
        return dict(self.find({"key": key})).get(key)

    def find(self, query: Mapping[str, Any], order: Iterable[str] = ()) -> list[Row]:
        """Return the rows that match `query`, sorted by the fields `order` and then by key."""
        terms: dict[str, Any] = {"?": True}
        for field, value in query.items():
            if isinstance(value, aegis.Interval):
                bounds = {f"{field} >= ?": value.start, f"{field} < ?": value.end}
                terms |= {term: bound for term, bound in bounds.items() if bound is not None}
            else:
                terms[f"{field} IS ?"] = value
        statement = f"SELECT * FROM users WHERE {' AND '.join(terms)} ORDER BY {', '.join([*order, 'key'])}"
        return [(key, Member(*values)) for key, *values in self._sql.execute(statement, [*terms.values()])]

    def holders(self, index: aegis.Index, record: User) -> list[int]:
        """Return the keys of the records with the values that `record` claims in `index`. None is never claimed."""
        values = {field: getattr(record, field) for field in index.fields}
        return [key for key, _ in self.find(values)] if index.unique and None not in values.values() else []

    def duplicates(self, indexes: Iterable[aegis.Index]) -> list[list[int]]:
        """Return the keys of each group of records that share a value in one of the unique `indexes`."""
        groups = {tuple(self.holders(index, record)) for index in indexes for _, record in self.find({})}
        return [[*keys] for keys in sorted(groups) if keys[1:]]


class BuiltIndexes:
    """The indexes that are certainly built. Any other may be built too, for example while a build is running."""

    def __init__(self) -> None:
        self._builds: dict[aegis.Index, object] = {}  # a build after a drop has a new token

    def __contains__(self, index: aegis.Index) -> bool:
        return index in self._builds

    def add(self, index: aegis.Index) -> None:
        self._builds.setdefault(index, object())

    def keep_only(self, indexes: Iterable[aegis.Index]) -> None:
        self._builds = {index: self._builds[index] for index in indexes if index in self}

    def moment(self) -> Mapping[aegis.Index, object]:
        """Return the present state, for a later call of `since`."""
        return {**self._builds}

    def since(self, moment: Mapping[aegis.Index, object]) -> set[aegis.Index]:
        """Return the indexes that were built at `moment`, and haven't been dropped since."""
        return {index for index, token in moment.items() if self._builds.get(index) is token}
