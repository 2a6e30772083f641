"""Pages merged from several shards hold each key once and in order, however the shards truncate their replies."""

from collections.abc import Callable
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aegis_replication._client.sharding.merging import Merge
from aegis_replication.state_machine.commands import REPLY_BYTES_MAX, KeyValue, Page, Range

LARGE = bytes(REPLY_BYTES_MAX)
KEYS = st.text("\0ab", max_size=3).map(str.encode)  # few letters, so that cursors are keys, too


class Shards:
    """Fake shards with their keys. `cut` returns the maximum number of items in a reply."""

    def __init__(self, owners: dict[bytes, int], value: bytes, cut: Callable[[], int]) -> None:
        self.owners, self.value, self.cut = owners, value, cut
        self.fetched = 0

    def keys(self, start: bytes, end: bytes | None) -> list[bytes]:
        return sorted(key for key in self.owners if start <= key and (end is None or key < end))

    def answer(self, shard: int, query: Range) -> Page:
        keys = [key for key in self.keys(query.start, query.end) if self.owners[key] == shard]
        told = keys[: min(query.limit, self.cut())]
        self.fetched += len(told)
        return Page(tuple(KeyValue(key, self.value, 1) for key in told), None if told == keys else told[-1] + b"\0")

    def list_all(self, cursor: bytes | None, end: bytes | None, limit: int) -> list[bytes]:
        found = []
        while cursor is not None:
            merge, items = Merge({0, *self.owners.values()}, cursor, end), []
            while (page := merge.page(items, limit)) is None:
                requests = merge.requests(limit - len(items))
                items += merge.add({shard: self.answer(shard, query) for shard, query in requests.items()})
            assert len(page.items) <= limit
            assert len(page.items) == limit or page.cursor is None or self.value is LARGE
            found += [item.key for item in page.items]
            cursor = page.cursor
        return found


@pytest.mark.long
@settings(max_examples=100)
@given(st.dictionaries(KEYS, st.integers(0, 3), min_size=8), KEYS, st.none() | KEYS, st.integers(1, 9), st.integers())
def test_merged_pages_contain_all_keys_in_order(
    owners: dict[bytes, int], start: bytes, end: bytes | None, limit: int, seed: int
) -> None:
    random = Random(seed)
    shards = Shards(owners, random.choice([b"", LARGE]), lambda: random.randint(1, 4))

    assert shards.list_all(b"", None, limit) == sorted(owners)
    assert shards.list_all(start, end, limit) == shards.keys(start, end)


def test_page_sized_values_are_fetched_at_most_twice() -> None:
    random = Random(1)
    shards = Shards({b"%03d" % n: random.randrange(16) for n in range(200)}, LARGE, lambda: 1)

    found = shards.list_all(b"", None, 1000)

    assert len(found) == 200
    assert shards.fetched <= 400
