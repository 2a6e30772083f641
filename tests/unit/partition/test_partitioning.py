"""Tests of partitioning strategies, ranges and maps, including bugs of the original crate."""

from array import array
from collections import Counter
from datetime import UTC, datetime, timedelta, timezone
from itertools import product
from typing import Any

import pytest

from aegis_replication.errors import (
    InvalidArgument,
    InvalidBoundary,
    InvalidCount,
    MissingColumn,
    NoPartition,
    UnorderableKey,
)
from aegis_replication.partition import (
    SLOT_COUNT,
    CompositeStrategy,
    HashStrategy,
    KeyExtractor,
    ListStrategy,
    PartitionKey,
    PartitionMap,
    PartitionRange,
    RangeStrategy,
    RoundRobinStrategy,
    SlotStrategy,
    TimeStrategy,
    hash_tag,
    slot_of,
)
from tests.support import variants


def utc(*parts: int) -> datetime:
    return datetime(*parts, tzinfo=UTC)  # type: ignore[misc,arg-type]


# --- strategies -----------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_hash_strategy_is_even_stable_and_in_range() -> None:
    strategy = HashStrategy("id", 16)

    counts = Counter(strategy.partition_for_key(index) for index in range(32_000))

    assert set(counts) == set(range(16))
    assert all(1_800 <= count <= 2_200 for count in counts.values())
    assert (
        strategy.partition_for_row({"id": 7})
        == strategy.partition_for_key(7)
        == strategy.partition_for_key(PartitionKey(7))
    )
    assert len(strategy.initial_ranges) == strategy.partition_count == 16


def test_hash_ranges_and_lookups_never_disagree() -> None:
    """The original looked keys up by remainder while its shards carried ranges: 64 of 1,000 keys agreed."""
    parts = PartitionMap(HashStrategy("id", 16))

    for key in range(1_000):
        token = parts.strategy.token(key)
        assert parts.ranges[parts.partition_for_key(key)].contains(token)
        assert parts.strategy.partition_for_key(key) == parts.partition_for_key(key)


def test_range_strategy_compares_values_not_hashes() -> None:
    """The original compared hashes: 5 with a bound of 100 fell into partition 1."""
    strategy = RangeStrategy("id", [100, 200])

    assert [strategy.partition_for_key(key) for key in (-7, 5, 99, 100, 199, 200, 10**30)] == [0, 0, 0, 1, 1, 2, 2]


@pytest.mark.parametrize("bounds", [[2, 1], [1, 1], [1, "2"], ["b", "a"]])
def test_bounds_must_ascend_and_be_of_one_kind(bounds: list[Any]) -> None:
    with pytest.raises(InvalidBoundary, match="bound"):
        RangeStrategy("id", bounds)


def test_list_strategy_rejects_unlisted_values_without_default() -> None:
    """The original never matched numbers, and put what wasn't listed into partition 0 without a word."""
    strict = ListStrategy("n", {"odd": [1, 3], "even": [2, 4]})
    lenient = ListStrategy("n", {"odd": [1, 3], "even": [2, 4]}, default="others")

    assert [strict.partition_name(key) for key in (1, 2, 3, 4)] == ["odd", "even", "odd", "even"]
    with pytest.raises(NoPartition, match=r"5 is in none of the lists odd, even"):
        strict.partition_for_key(5)
    with pytest.raises(NoPartition):
        strict.partition_for_key("1")
    assert lenient.partition_name(5) == "others"
    assert lenient.partition_for_key(5) == 2
    assert strict.scan(5, 5, high_inclusive=True) == ()


def test_list_strategy_rejects_overlapping_or_empty_lists() -> None:
    with pytest.raises(InvalidBoundary, match="'de' is listed for both 'eu' and 'world'"):
        ListStrategy("c", {"eu": ["de"], "world": ["us", "de"]})
    with pytest.raises(InvalidBoundary, match="both"):
        ListStrategy("c", {"eu": ["de"]}, default="eu")
    with pytest.raises(NoPartition):
        ListStrategy("c", {})


def test_adding_a_list_partition_keeps_tokens_of_other_values() -> None:
    before = ListStrategy("c", {"eu": ["de"], "am": ["us"]}, default="rest")
    after = ListStrategy("c", {"eu": ["de"], "am": ["us"], "asia": ["jp"]}, default="rest")

    assert all(before.token(key) == after.token(key) for key in ("de", "us", "xx"))
    assert before.token("jp") != after.token("jp")


def test_composite_strategy_keeps_a_customers_rows_together_and_sorted() -> None:
    strategy = CompositeStrategy("customer", "at", 16)
    keys = [("alice", at) for at in (3, -1, 20, 7)]

    tokens = sorted((strategy.token(key), key[1]) for key in keys)

    assert [at for _, at in tokens] == [-1, 3, 7, 20]
    assert len({strategy.partition_for_key(key) for key in keys}) == 1
    assert len({strategy.partition_for_key((f"customer-{index}", 1)) for index in range(200)}) == 16
    assert len(strategy.scan_prefix("alice")) == 1
    assert len(PartitionMap(strategy).partitions_for_prefix("alice")) == 1
    assert PartitionMap(strategy).partitions_for_scan(("alice", 0), ("alice", 9)) == [
        strategy.partition_for_key(keys[0])
    ]
    for wrong in ("alice", ("alice",), ("alice", 1, 2)):
        with pytest.raises(UnorderableKey, match="customer, at"):
            strategy.token(wrong)
    with pytest.raises(UnorderableKey):
        CompositeStrategy([], "at")


def test_round_robin_cycles_through_partitions() -> None:
    """The original's was a hash."""
    strategy = RoundRobinStrategy(4, first=1)

    turns = [strategy.next_partition() for _ in range(9)]
    tokens = [strategy.next_token(f"row-{index}") for index in range(8)]

    assert turns == [1, 2, 3, 0, 1, 2, 3, 0, 1]
    parts = PartitionMap(strategy)
    assert [parts.partition_of_token(token) for token in tokens] == [2, 3, 0, 1, 2, 3, 0, 1]
    assert len(set(tokens)) == 8
    with pytest.raises(NoPartition, match="next_token"):
        strategy.token("k")
    assert parts.partitions_for_scan("a", "b") == [0, 1, 2, 3]
    assert parts.partitions_for_scan("a", "a", high_inclusive=True) == [0, 1, 2, 3]


@variants.quick("year-time8-start8-end8")
@pytest.mark.parametrize(
    ("unit", "time", "start", "end"),
    [
        ("hour", utc(2026, 3, 1, 23, 59), utc(2026, 3, 1, 23), utc(2026, 3, 2)),
        ("day", utc(1969, 12, 31, 23), utc(1969, 12, 31), utc(1970, 1, 1)),
        ("week", utc(2024, 2, 29), utc(2024, 2, 26), utc(2024, 3, 4)),
        ("week", utc(1970, 1, 1), utc(1969, 12, 29), utc(1970, 1, 5)),
        ("month", utc(2024, 2, 29, 12), utc(2024, 2, 1), utc(2024, 3, 1)),
        ("month", utc(1900, 2, 28), utc(1900, 2, 1), utc(1900, 3, 1)),
        ("month", utc(2025, 12, 31), utc(2025, 12, 1), utc(2026, 1, 1)),
        ("year", utc(2024, 12, 31, 23, 59, 59), utc(2024, 1, 1), utc(2025, 1, 1)),
        ("year", utc(1, 6, 1), utc(1, 1, 1), utc(2, 1, 1)),
        (timedelta(minutes=15), utc(1969, 12, 31, 23, 50), utc(1969, 12, 31, 23, 45), utc(1970, 1, 1)),
    ],
)
def test_time_buckets_follow_the_calendar(unit: Any, time: datetime, start: datetime, end: datetime) -> None:
    """The original's months had 30 days and its years 365, and times before 1970 went wrong."""
    bucket = TimeStrategy("at", unit).bucket_of(time)

    assert (bucket.start, bucket.end) == (start, end)


def test_maximum_datetime_has_an_open_ended_bucket() -> None:
    latest = datetime.max.replace(tzinfo=UTC)

    for unit in ("hour", "day", "week", "month", "year"):
        strategy = TimeStrategy("at", unit)
        bucket = strategy.bucket_of(latest)

        assert bucket.end is None
        assert strategy.bucket_range(bucket.number).contains(strategy.token(latest))
        with pytest.raises(InvalidCount, match="9999"):
            strategy.bucket(bucket.number + 1)
        with pytest.raises(InvalidCount, match="9999"):
            strategy.bucket(-(10**9))


@pytest.mark.parametrize("unit", [timedelta(0), timedelta(seconds=-1), "fortnight", ""])
def test_invalid_time_unit_is_rejected(unit: Any) -> None:
    """The original's Custom(0) panicked."""
    with pytest.raises(InvalidCount):
        TimeStrategy("at", unit)


@pytest.mark.parametrize("day", [utc(2026, 1, 1).date(), "2026-01-01"])
def test_period_must_be_given_as_datetimes(day: Any) -> None:
    for period in ((day, utc(2026, 2, 1)), (utc(2025, 12, 1), day)):
        with pytest.raises(UnorderableKey, match="a datetime with a zone"):
            TimeStrategy().ranges_between(*period)


def test_time_partitions_align_with_bucket_boundaries() -> None:
    strategy = TimeStrategy("at", "month")
    parts = PartitionMap(strategy, strategy.ranges_between(utc(2026, 1, 15), utc(2026, 3, 2)))

    assert len(parts) == 5
    days = utc(2025, 12, 31), utc(2026, 1, 1), utc(2026, 3, 31), utc(2026, 4, 1)
    assert [parts.partition_for_key(day) for day in days] == [0, 1, 3, 4]
    assert parts.partitions_for_scan(utc(2026, 1, 20), utc(2026, 2, 1)) == [1]
    assert parts.partitions_for_scan(utc(2026, 1, 20), utc(2026, 2, 1), high_inclusive=True) == [1, 2]
    assert parts.partitions_for_scan(utc(2026, 3, 1)) == [3, 4]
    with pytest.raises(InvalidBoundary):
        strategy.ranges_between(utc(2026, 2, 1), utc(2026, 1, 1))
    with pytest.raises(InvalidBoundary, match="buckets"):
        TimeStrategy("at", timedelta(seconds=1)).ranges_between(utc(2026, 1, 1), utc(2027, 1, 1))
    with pytest.raises(UnorderableKey, match="doesn't begin with a time"):
        strategy.token("2026-01-01")


@variants.quick("foo{bar}{zap}-5061")
@pytest.mark.parametrize(
    ("key", "slot"),
    [
        ("123456789", 0x31C3),
        ("foo", 12182),
        ("bar", 5061),
        ("hello", 866),
        ("{user1000}.following", 3443),
        ("{user1000}.followers", 3443),
        ("foo{}{bar}", 8363),
        ("foo{{bar}}zap", 4015),
        ("foo{bar}{zap}", 5061),
        ("", 0),
    ],
)
def test_slots_match_redis_cluster(key: str, slot: int) -> None:
    strategy = SlotStrategy("key", 16)

    assert slot_of(key) == slot_of(key.encode()) == slot
    assert strategy.slot_range(slot).contains(strategy.token(key))
    assert slot in strategy.slots_in(strategy.initial_ranges[strategy.partition_for_key(key)])


def test_partition_boundaries_align_with_slots() -> None:
    strategy = SlotStrategy("key", 3)
    parts = PartitionMap(strategy)

    assert [len(strategy.slots_in(part)) for part in parts.ranges] == [5461, 5461, 5462]
    assert hash_tag("a{b}c") == b"b"
    assert len(parts.split(0, strategy.slot_range(100).start)) == 4
    with pytest.raises(InvalidBoundary, match="not between two slots"):
        parts.split(strategy.partition_for_key("foo"), strategy.token("foo"))
    with pytest.raises(UnorderableKey, match="no slot"):
        strategy.token(7)
    with pytest.raises(InvalidCount):
        strategy.slot_range(SLOT_COUNT)


@pytest.mark.parametrize("make", [HashStrategy, SlotStrategy, RoundRobinStrategy])
def test_invalid_partition_count_is_rejected(make: Any) -> None:
    """The original divided by zero."""
    for count in (0, -1, True, 10**9):
        with pytest.raises(InvalidCount):
            make(count) if make is RoundRobinStrategy else make("id", count)


# --- ranges and maps ------------------------------------------------------------------------------------------------


def test_ranges_may_be_given_with_either_end_inclusive() -> None:
    closed = PartitionRange.between(b"b", b"d", end_inclusive=True)
    opened = PartitionRange.between(b"b", b"d", start_inclusive=False)

    assert [closed.contains(token) for token in (b"a", b"b", b"d", b"d\x00")] == [False, True, True, False]
    assert [opened.contains(token) for token in (b"b", b"b\x00", b"d")] == [False, True, False]
    assert PartitionRange.full().contains(b"")
    assert PartitionRange.full().size == 1 << 64
    assert PartitionRange.between(None, b"b").contains(b"")
    assert PartitionRange(b"a", b"c").overlaps(PartitionRange(b"b"))
    assert not PartitionRange(b"a", b"b").overlaps(PartitionRange(b"b"))


def test_split_range_covers_each_token_exactly_once() -> None:
    """The original's split made the last end inclusive, and its top hash value was in no shard."""
    pieces = PartitionRange.full().split(4)

    assert [piece.size for piece in pieces] == [1 << 62] * 4
    for token in (b"", b"\x00", b"\x40" + bytes(7), b"\xff" * 8, b"\xff" * 40):
        assert sum(piece.contains(token) for piece in pieces) == 1
    assert PartitionRange(b"a", b"b").split(1) == (PartitionRange(b"a", b"b"),)


@variants.quick("<lambda>4", "<lambda>5", "<lambda>8", "<lambda>9", "<lambda>13", "<lambda>14")
@pytest.mark.parametrize(
    "wrong",
    [
        lambda: PartitionRange(b"b", b"b"),
        lambda: PartitionRange(b"c", b"b"),
        lambda: PartitionRange(b"a", b"b").split_at(b"a"),
        lambda: PartitionRange(b"a", b"b").split_at(b"b"),
        lambda: PartitionRange(b"a", b"a\x00").split(2),
        lambda: PartitionRange(b"a", b"b").merge(PartitionRange(b"c", b"d")),
        lambda: PartitionRange(b"a", b"c").merge(PartitionRange(b"b", b"d")),
        lambda: PartitionMap(RangeStrategy(), []),
        lambda: PartitionMap(RangeStrategy(), [PartitionRange(b"a")]),
        lambda: PartitionMap(RangeStrategy(), [PartitionRange(b"", b"m"), PartitionRange(b"n")]),
        lambda: PartitionMap(RangeStrategy(), [PartitionRange(b"", b"m"), PartitionRange(b"l")]),
        lambda: PartitionMap(RangeStrategy(), [PartitionRange(b"", b"m"), PartitionRange(b"m", b"z")]),
        lambda: PartitionMap(RangeStrategy(), [PartitionRange(), PartitionRange(b"m")]),
        lambda: PartitionMap(RangeStrategy()).merge(0),
        lambda: PartitionMap(HashStrategy("id", 2)).split(1, b"\x01"),
    ],
)
def test_invalid_boundaries_are_rejected(wrong: Any) -> None:
    with pytest.raises(InvalidBoundary):
        wrong()


def test_split_and_merge_return_new_maps() -> None:
    parts = PartitionMap(HashStrategy("id", 4))

    split = parts.split_evenly(1)
    at_key = parts.split(parts.partition_for_key("user-1"), PartitionKey("user-1"))

    assert (len(parts), len(split), len(at_key)) == (4, 5, 5)
    assert split.merge(1).ranges == parts.ranges
    assert at_key.range_for_key("user-1").start == parts.strategy.token("user-1")
    assert repr(split) == "PartitionMap(HashStrategy, 5 ranges)"
    for wrong in (-1, 4, True):
        with pytest.raises(InvalidCount):
            parts.split_evenly(wrong)
    with pytest.raises(InvalidCount):
        parts.split_evenly(0, 1)


def test_scan_selects_only_partitions_that_can_match() -> None:
    ranged = PartitionMap(RangeStrategy("id", [10, 20, 30]))
    listed = PartitionMap(ListStrategy("c", {"eu": ["de", "fr"], "am": ["us"]}, default="rest"))
    hashed = PartitionMap(HashStrategy("id", 4))

    assert ranged.partitions_for_scan(12, 20) == [1]
    assert ranged.partitions_for_scan(12, 20, high_inclusive=True) == [1, 2]
    assert ranged.partitions_for_scan(high=5) == [0]
    assert ranged.partitions_for_scan(25) == [2, 3]
    assert ranged.partitions_for_scan(9, 3) == ranged.partitions_for_scan(9, 9) == []
    assert listed.partitions_for_scan("us", "us", high_inclusive=True) == [1]
    assert listed.partitions_for_scan("dd", "df") == [0, 2]
    assert len(hashed.partitions_for_scan(7, 7, high_inclusive=True)) == 1
    assert hashed.partitions_for_scan(7, 9) == [0, 1, 2, 3]
    with pytest.raises(UnorderableKey):
        hashed.partitions_for_prefix()


def test_scalar_bound_acts_as_prefix_of_composite_keys() -> None:
    strategy = RangeStrategy(["country", "user"], ["g", "p"])
    partitions = PartitionMap(strategy)

    assert [strategy.partition_for_row({"country": each, "user": 1}) for each in ("de", "jp", "us")] == [0, 1, 2]
    assert strategy == RangeStrategy(["country", "user"], [("g",), ("p",)])
    assert partitions.partitions_for_scan("h", "m") == [1]
    assert partitions.partitions_for_scan("a", "g") == [0]
    assert partitions.partitions_for_scan("a", "g", high_inclusive=True) == [0, 1]
    assert partitions.partitions_for_scan("jp", "jp", high_inclusive=True) == [1]
    (jp,) = strategy.scan("jp", "jp", high_inclusive=True)
    assert jp.contains(strategy.token(("jp", 1)))
    (beyond,) = strategy.scan("jp", None, low_inclusive=False)
    assert not beyond.contains(strategy.token(("jp", 1)))
    assert beyond.contains(strategy.token(("jq", 1)))


def test_time_range_scan_matches_composite_keys() -> None:
    strategy = TimeStrategy(["at", "sensor"])
    first = datetime(2026, 1, 1, tzinfo=UTC)

    found = strategy.scan(first, first + timedelta(days=1))

    assert any(each.contains(strategy.token((first + timedelta(hours=5), 7))) for each in found)
    assert not any(each.contains(strategy.token((first + timedelta(days=1), 7))) for each in found)


def test_split_evenly_never_divides_a_slot() -> None:
    partitions = PartitionMap(SlotStrategy("key", 4))

    split = partitions.split_evenly(0, 4)

    strategy = split.strategy
    assert isinstance(strategy, SlotStrategy)
    assert [len(strategy.slots_in(each)) for each in split.ranges] == [1024] * 4 + [4096] * 3
    with pytest.raises(InvalidBoundary, match="a slot can't be split"):
        partitions.split_evenly(0, 5000)


# --- what callers pass ----------------------------------------------------------------------------------------------


def test_string_is_rejected_where_a_collection_is_expected() -> None:
    for misuse in (
        lambda: RangeStrategy("id", "mz"),
        lambda: RangeStrategy("id", b"mz"),
        lambda: ListStrategy("country", {"eu": "de"}),
        lambda: PartitionMap(HashStrategy("id"), "abc"),  # type: ignore[arg-type]
    ):
        with pytest.raises(InvalidArgument, match="wrap it in a list"):
            misuse()
    with pytest.raises(InvalidBoundary, match="give a dict"):
        ListStrategy("country", ["de", "fr"])  # type: ignore[arg-type]


def test_numpy_integers_are_accepted() -> None:
    numpy = pytest.importorskip("numpy")
    four = numpy.int64(4)

    assert HashStrategy("id", four) == HashStrategy("id", 4)
    assert SlotStrategy("id", four).to_bytes() == SlotStrategy("id", 4).to_bytes()
    assert PartitionKey(four) == PartitionKey(4)
    assert PartitionMap(HashStrategy("id", 2)).split_evenly(numpy.int8(1), four) == PartitionMap(
        HashStrategy("id", 2)
    ).split_evenly(1, 4)
    assert KeyExtractor("id", {"id": int}).require({"id": four}) == PartitionKey(4)
    with pytest.raises(UnorderableKey):
        PartitionKey(numpy.float64(4.0))


@pytest.mark.parametrize(
    "strategy",
    [
        RangeStrategy(["day", "id"]),
        HashStrategy(["day", "id"]),
        TimeStrategy(["day", "id"]),
        ListStrategy(["day", "id"], {"first": [utc(2024, 1, 1)]}, default="other"),
        CompositeStrategy("day", "id"),
    ],
)
def test_scan_between_a_key_and_its_own_prefix_misses_nothing(strategy: Any) -> None:
    days = [utc(2024, 1, 1), utc(2024, 1, 2)]
    keys = [*product(days, (1, 2))]
    bounds = [*keys, *zip(days)]

    for low, high, has_low, has_high in product(bounds, bounds, (True, False), (True, False)):
        ranges = strategy.scan(low, high, low_inclusive=has_low, high_inclusive=has_high)

        for key in keys:
            is_above = key[: len(low)] >= low if has_low else key[: len(low)] > low
            is_below = key[: len(high)] <= high if has_high else key[: len(high)] < high
            if is_above and is_below:
                assert any(each.contains(strategy.token(key)) for each in ranges), (low, high, key)


@pytest.mark.parametrize("kind", [RangeStrategy, TimeStrategy])
def test_split_at_a_single_value_treats_it_as_a_prefix_of_composite_keys(kind: Any) -> None:
    halves = PartitionMap(kind(["day", "id"])).split(0, PartitionKey(utc(2024, 1, 2)))

    assert [halves.partition_for_key((utc(2024, 1, day), 7)) for day in (1, 2, 3)] == [0, 1, 1]


def test_split_at_a_plain_value_asks_for_a_partition_key() -> None:
    with pytest.raises(InvalidBoundary, match=r"PartitionKey\(1400\)"):
        PartitionMap(RangeStrategy()).split(0, 1400)  # type: ignore[arg-type]


@pytest.mark.parametrize("key", [123, ["a"], None, "\udc80"], ids=ascii)
def test_only_text_and_bytes_have_a_slot(key: Any) -> None:
    with pytest.raises(UnorderableKey):
        slot_of(key)


@pytest.mark.parametrize(
    "make", [HashStrategy, lambda names: CompositeStrategy(names, "c"), lambda names: CompositeStrategy("c", names)]
)
def test_set_of_columns_is_refused_because_its_order_differs_between_processes(make: Any) -> None:
    assert make({"a"}) == make("a")
    with pytest.raises(MissingColumn, match="is a set"):
        make({"a", "b"})


@pytest.mark.parametrize("key", ["acme", ("acme",), ("acme", "ada", 1)])
def test_hashed_key_needs_a_value_for_each_column(key: Any) -> None:
    partitions = PartitionMap(HashStrategy(["tenant", "user"], 16))

    with pytest.raises(UnorderableKey, match="tuple of 2 values: tenant, user"):
        partitions.partition_for_key(key)


@pytest.mark.parametrize("key", [array("B", b"abc"), type("Name", (), {"__bytes__": lambda self: b"abc"})()])
def test_key_that_converts_to_bytes_has_their_slot(key: Any) -> None:
    assert slot_of(key) == slot_of(b"abc")


@variants.quick("-5-day", "9-year")
@pytest.mark.parametrize("unit", ["hour", "day", "week", "month", "year"])
@pytest.mark.parametrize("hours", [-5, 9])
def test_scan_over_all_time_works_in_every_zone(unit: Any, hours: int) -> None:
    strategy, zone = TimeStrategy("time", unit), timezone(timedelta(hours=hours))
    first, last = datetime.min.replace(tzinfo=zone), datetime.max.replace(tzinfo=zone)

    (found,) = strategy.scan(first, last, high_inclusive=True)

    assert all(found.contains(strategy.token(time)) for time in (first, utc(2024, 1, 1), last))
