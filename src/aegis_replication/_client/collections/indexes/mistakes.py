"""Detects lookups that probably don't mean what their callers intend, and words the warnings about them.

They aren't errors, because released programs make such calls, some of them on purpose. A message contains no value of
the query: it may be a secret, and Python remembers each different message that it has shown.
"""

from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final
from weakref import WeakKeyDictionary

from aegis_replication._client.arguments import deadline_in
from aegis_replication._client.collections.indexes.layout import IndexSet
from aegis_replication._client.collections.indexes.queries import Interval, Query
from aegis_replication._client.collections.indexes.sources import IndexClient, LiveReads
from aegis_replication._client.collections.indexes.values import encode_value
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication.errors import AegisError
from aegis_replication.state_machine.message import prefix_end

PROBE_SECONDS_MAX: Final = 1.0
COUNTED_FIELDS_MAX: Final = 1_000

_EMPTY_RESULTS: Final = WeakKeyDictionary[
    Dispatcher, Counter[object]
]()  # by client, then by field and kind of datetime


def none_as_identifier(indexes: IndexSet, query: Query) -> str | None:
    """Return a warning if `query` would identify a record by a unique index, except that a value is None."""
    values = query.values
    if not (missing := {name for name in values if values[name] is None}):
        return None
    given = {name for name in values if type(values[name]) is not Interval}
    unique = [each for each in indexes.declared if each.declared.unique and given.issuperset(each.declared.fields)]
    if unique and not any(missing.isdisjoint(each.declared.fields) for each in unique):
        return (
            f"find_one() got None for {' and '.join(sorted(missing))}, which doesn't identify a record in {unique[0]}: "
            "it returns any record without a value. Reject None before the call, or use find() to get such records"
        )
    return None


def unnormalized_bound(query: Query) -> str | None:
    """Return a warning if the Interval of `query` begins with text that its field would hold in another form."""
    field = query.stored.fields[len(query.values) - 1]
    if type(interval := query.values[field.path]) is not Interval:
        return None
    # The end of a prefix's interval is no real text, and a prefix may end with a space that a whole value would lose.
    bound = interval.end if interval.start is None else interval.start
    if isinstance(bound, str) and isinstance(held := field.normalize(bound), str) and held.strip() != bound.strip():
        return (
            f"the field {field.path!r} of {query.stored.schema!r} normalizes its text, but the bounds of an Interval "
            "are compared as given: normalize them in the same way"
        )
    return None


def argument_named_like_field(method: str, name: str, indexes: IndexSet) -> str:
    """Return the warning for a keyword that is both an argument of `method` and an indexed field."""
    return (
        f"{method}() takes {name}= as its own argument, not as the field of {indexes.schema!r}. For the field, write "
        f"{method}({{{name!r}: value}}). For the argument, give the other fields in a mapping, which may be empty: "
        f"{method}({{...}}, {name}=value)"
    )


class ZoneCheck:
    """Finds out whether a query has no result because it mixes datetimes with and without a time zone."""

    def __init__(self, client: IndexClient, query: Query) -> None:
        self._client = client
        self._query = query
        self.times: list[tuple[int, bool]] = []  # the position of each datetime, and whether it has a zone
        for position, field in enumerate(query.stored.fields[: len(query.values)]):
            value = query.values[field.path]
            if type(value) is Interval:
                value = value.end if value.start is None else value.start
            if isinstance(value, datetime):
                self.times.append((position, value.utcoffset() is not None))

    async def mismatch(self, seconds: float) -> str | None:
        """Return a warning for a datetime that is of another kind than those of its field, or None."""
        index = self._query.stored
        deadline = deadline_in(min(seconds, PROBE_SECONDS_MAX))
        for position, has_zone in self.times:
            field = index.fields[position]
            if field.has_zone == has_zone:
                continue
            if field.has_zone is not None or await self._holds_other_kind(position, has_zone, deadline):
                given, held = ("with", "without") if has_zone else ("without", "with")
                return (
                    f"the field {field.path!r} of {index.schema!r} holds datetimes {held} a time zone, which one "
                    f"{given} a zone never matches: give a datetime {held} a zone"
                )
        return None

    async def _holds_other_kind(self, position: int, has_zone: bool, deadline: float) -> bool:
        """Return whether the index is seen to have an entry that differs in the kind of the datetime at `position`.

        That costs a read. A program may poll for empty results, so only the 1st, 2nd, 4th, 8th and so on are checked.
        """
        index, values = self._query.stored, self._query.values
        counts = _EMPTY_RESULTS.setdefault(self._client.dispatcher, Counter())
        if len(counts) >= COUNTED_FIELDS_MAX:
            counts.clear()
        key = index.entries, position, has_zone
        counts[key] += 1
        if counts[key].bit_count() > 1:
            return False
        earlier = index.fields[:position]
        tag = encode_value(datetime(2000, 1, 1, tzinfo=None if has_zone else UTC))[:1]
        prefix = index.entries + b"".join(each.encode_query(values[each.path]) for each in earlier) + tag
        with suppress(AegisError):  # the lookup has succeeded, and must not fail for the sake of a warning
            if (await LiveReads(self._client, deadline).list(start=prefix, end=prefix_end(prefix), limit=1)).items:
                counts.pop(key, None)  # so that the next such lookup is checked too
                return True
        return False
