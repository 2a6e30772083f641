"""Partitioning by time: calendar hours, days, weeks, months or years, or fixed intervals."""

from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, ClassVar, Self

import msgspec

from aegis_replication.errors import InvalidBoundary, InvalidCount, UnorderableKey
from aegis_replication.hash.functions import HashFunction
from aegis_replication.partition.encoding import KeyValue, encode, encode_microseconds, microseconds, time_of
from aegis_replication.partition.key import PartitionKey, as_key
from aegis_replication.partition.ranges import PartitionRange, ranges_cut_at
from aegis_replication.partition.strategy import AnyKey, Strategy, with_prefix

_SECOND_US = 1_000_000
_HOUR_US = 3_600 * _SECOND_US
_DAY_US = 24 * _HOUR_US
# ISO weeks begin on Monday; 1970-01-01 was a Thursday.
_FIRST_MONDAY_DAY = -3
_MONTHS_PER_YEAR = 12
BUCKETS_MAX = 100_000


class TimeBucket(msgspec.Struct, frozen=True, gc=False):
    """The time interval [start, end). Bucket 0 contains 1970-01-01T00:00Z, and earlier buckets are negative.

    `end` is None if it would exceed `datetime.max`.
    """

    number: int
    start: datetime
    end: datetime | None


class TimeStrategy(Strategy):
    """Partition by the first column, in UTC calendar units or intervals of a fixed length.

    The number of buckets is open-ended, so there is only one initial range. Use `ranges_between` to create ranges for a
    known period, and split off later ones as needed.
    """

    __slots__ = ("unit", "_bucket_length_us", "_bucket_number_of", "_bucket_start_of")
    NAME: ClassVar[str] = "time"

    def __init__(self, column: str | Sequence[str] = "time", unit: str | timedelta = "day") -> None:
        """Create the strategy. Raises InvalidCount unless `unit` is valid.

        Valid units are "hour", "day", "week", "month", "year" and any positive timedelta.
        """
        super().__init__(column, [PartitionRange.full()])
        # None for a calendar unit.
        self._bucket_length_us: int | None = None
        if isinstance(unit, timedelta):
            length_us = self._bucket_length_us = unit // timedelta(microseconds=1)
            if length_us <= 0:
                raise InvalidCount(f"a time bucket of {unit} is empty: give a positive length")
            self.unit = f"{unit}"
            self._bucket_number_of, self._bucket_start_of = _fixed_bucket_functions(length_us)
        elif unit in _UNITS:
            self.unit = unit
            self._bucket_number_of, self._bucket_start_of = _UNITS[unit]
        else:
            raise InvalidCount(f"time unit {unit!r} is not known: use {', '.join(_UNITS)}, or a timedelta")

    def bucket_of(self, key: AnyKey) -> TimeBucket:
        """Return the key's bucket. Raises UnorderableKey unless the key begins with a datetime."""
        return self.bucket(self._bucket_number_of(_time_us(as_key(key))))

    def bucket(self, number: int) -> TimeBucket:
        """Return the bucket with this number. Raises InvalidCount outside the years 1 to 9999."""
        start, end = self._bucket_bounds_us(number)
        return TimeBucket(number, time_of(max(start, _TIME_US_MIN)), time_of(end) if end <= _TIME_US_MAX else None)

    def bucket_range(self, number: int) -> PartitionRange:
        """Return the token range of a bucket. Raises InvalidCount outside the years 1 to 9999."""
        start, end = self._bucket_bounds_us(number)
        return PartitionRange(encode_microseconds(start), encode_microseconds(end))

    def ranges_between(self, first: datetime, last: datetime) -> tuple[PartitionRange, ...]:
        """Return one range per bucket from `first` to `last` inclusive, plus one before and one after them.

        Raises InvalidBoundary unless the period has 1 to 100,000 buckets.
        """
        low, high = (self._bucket_number_of(_time_us(PartitionKey(time))) for time in (first, last))
        if not 0 <= high - low < BUCKETS_MAX:
            raise InvalidBoundary(
                f"the period from {first.isoformat()} to {last.isoformat()} has {high - low + 1:,} buckets: it must "
                f"have 1 to {BUCKETS_MAX:,}"
            )
        return ranges_cut_at([encode_microseconds(self._bucket_start_of(number)) for number in range(low, high + 2)])

    def partition_for_key(self, key: AnyKey) -> int:
        """Return the key's bucket number, since the number of ranges isn't fixed. Raises UnorderableKey."""
        return self._bucket_number_of(_time_us(as_key(key)))

    def _bucket_bounds_us(self, number: int) -> tuple[int, int]:
        try:
            start, end = self._bucket_start_of(number), self._bucket_start_of(number + 1)
        except OverflowError, ValueError:
            start, end = 0, 0
        if not (start < end and start <= _TIME_US_MAX and end > _TIME_US_MIN):
            raise InvalidCount(f"bucket {number} of unit {self.unit} lies outside the years 1 to 9999")
        return start, end

    def _settings(self) -> dict[str, Any]:
        return {"unit": self.unit if self._bucket_length_us is None else self._bucket_length_us}

    @classmethod
    def _from_settings(cls, columns: list[str], settings: dict[str, Any], known: Iterable[HashFunction]) -> Self:
        unit = settings.pop("unit")
        return cls(columns, timedelta(microseconds=unit) if isinstance(unit, int) else unit, **settings)

    def _prefix(self, key: PartitionKey) -> bytes:
        return encode_microseconds(self._bucket_start_of(self._bucket_number_of(_time_us(key))))

    def _scan(self, low: PartitionKey | None, high: PartitionKey | None, cut: PartitionRange) -> list[PartitionRange]:
        # Within a bucket tokens are in key order, and later buckets have higher prefixes: one range is enough.
        start = b"" if low is None else self._prefix(low) + cut.start
        if high is None or cut.end is None:
            return [PartitionRange(start)]
        bucket = self._prefix(high)
        if not _TIME_US_MIN <= _time_us(high) <= _TIME_US_MAX:
            return [PartitionRange(start, bucket + cut.end)]
        first_time = self.bucket_of(high).start
        least_key = encode((first_time,) if high.is_composite else first_time)
        # A scan that ends at a bucket boundary must not include the next bucket.
        return [PartitionRange(start, bucket if cut.end <= least_key else bucket + cut.end)]

    def _ranges_for_prefix_scan(self, values: tuple[KeyValue, ...], cut: PartitionRange) -> list[PartitionRange]:
        return [with_prefix(self._prefix(PartitionKey(values)), cut)]


def _time_us(key: PartitionKey) -> int:
    if not isinstance(key.first, datetime):
        raise UnorderableKey(f"key {key.value!r} doesn't begin with a time: give a datetime with a zone")
    return microseconds(key.first)


def _fixed_bucket_functions(length_us: int, offset_us: int = 0) -> tuple[Callable[[int], int], Callable[[int], int]]:
    # Partials instead of closures, so that a strategy can be sent to another process.
    return partial(_fixed_bucket_number, length_us, offset_us), partial(_fixed_bucket_start, length_us, offset_us)


def _fixed_bucket_number(length_us: int, offset_us: int, time_us: int) -> int:
    # Floor division, so that times before 1970 fall into the bucket that began before them.
    return (time_us - offset_us) // length_us


def _fixed_bucket_start(length_us: int, offset_us: int, number: int) -> int:
    return number * length_us + offset_us


def _month_number(time_us: int) -> int:
    # In another zone, `datetime.min` or `datetime.max` lies outside the calendar of UTC.
    time = time_of(min(max(time_us, _TIME_US_MIN), _TIME_US_MAX))
    return (time.year - 1970) * _MONTHS_PER_YEAR + time.month - 1


def _month_start(number: int) -> int:
    years, months = divmod(number, _MONTHS_PER_YEAR)
    if (1970 + years, months) == (10_000, 0):  # the end of the last bucket, which no date can represent
        return _TIME_US_MAX + 1
    return microseconds(datetime(1970 + years, months + 1, 1, tzinfo=UTC))


def _year_number(time_us: int) -> int:
    return _month_number(time_us) // _MONTHS_PER_YEAR


def _year_start(number: int) -> int:
    return _month_start(number * _MONTHS_PER_YEAR)


_UNITS: dict[str, tuple[Callable[[int], int], Callable[[int], int]]] = {
    "hour": _fixed_bucket_functions(_HOUR_US),
    "day": _fixed_bucket_functions(_DAY_US),
    "week": _fixed_bucket_functions(7 * _DAY_US, _FIRST_MONDAY_DAY * _DAY_US),
    "month": (_month_number, _month_start),
    "year": (_year_number, _year_start),
}
_TIME_US_MIN = microseconds(datetime.min.replace(tzinfo=UTC))
_TIME_US_MAX = microseconds(datetime.max.replace(tzinfo=UTC))
