"""Tests of queries older than the retained history: they fail only if changes in their own range were lost."""

from random import Random

import msgspec
import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._keys.coordination import trimmed
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine import coordination as co
from aegis_replication.state_machine.base import COMPACTED, Failure
from tests.support import variants

encode = msgspec.msgpack.encode


class Shard:
    """A shard's machine with a small history, which is tracked from revision 1 on."""

    def __init__(self, rows_max=400, bytes_max=400_000):
        self.machine = shard_machine()
        self.do(co.Track(77, rows_max, bytes_max))
        self.history = self.machine.inner.tracked.history

    @property
    def revision(self):
        return self.machine.inner.revision

    def do(self, *commands):
        payload = encode([(b"", 0, 0, command) for command in commands])
        self.machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, payload, count=len(commands), stamp=1 << 16, format=3))

    def ask(self, query):
        result = self.machine.query(encode(query))
        return result.status if type(result) is Failure else query.decode_result(encode(result))

    def changes(self, start, end, revision):
        page = self.ask(co.Changes(start, end, revision))
        return page if page == COMPACTED else [(each.revision, each.key) for each in page.changes]


def puts(pattern, numbers):
    return kv.batch([kv.Put(pattern % number, b"") for number in numbers])


FLOODS = {
    "one deletion": [kv.DeleteRange(b"cache/", b"cache0")],
    "many deletions": [kv.DeleteRange(b"cache/", b"cache0", 100)] * 60,
    "large values": [kv.Put(b"upload", bytes(50_000))] * 20,
    "both sides": [kv.batch([kv.DeleteRange(b"cache/", b"cache0"), kv.Put(b"z", b"")])],
}


@variants.quick("large values")
@pytest.mark.parametrize("flood", FLOODS)
def test_heavy_writes_to_other_keys_preserve_history_of_a_range(flood):
    shard = Shard()
    shard.do(puts(b"cache/%d", range(6_000)), kv.Put(b"cfg/a", b"old"), kv.Put(b"cfg/b", b"old"))
    at = shard.revision

    shard.do(kv.Put(b"cfg/a", b"new"), kv.Delete(b"cfg/b"), kv.Put(b"cfg/c", b"new"), *FLOODS[flood])

    assert shard.history.floor > at + 3
    assert shard.changes(b"cfg/", b"cfg0", at + 1) == [(at + 1, b"cfg/a"), (at + 2, b"cfg/b"), (at + 3, b"cfg/c")]
    items = shard.ask(co.Select(b"cfg/", b"cfg0", at)).items
    assert [(key, item.value) for key, item in items] == [(b"cfg/a", b"old"), (b"cfg/b", b"old")]
    assert shard.changes(b"", None, at + 1) == shard.ask(co.Select(at=at)) == COMPACTED


def test_no_row_is_kept_of_a_revision_that_is_too_large_to_keep():
    shard = Shard()

    shard.do(kv.Put(b"a", b""), puts(b"b%d", range(510)))

    assert [row[2] for row in shard.history.trimmed.rows] == [b"a"]


@pytest.mark.long
def test_watch_on_unchanged_key_survives_trimming_of_adjacent_keys():
    shard, spans = Shard(), [(b"user/%d/name" % number, b"user/%d/name\0" % number) for number in range(0, 6_000, 500)]
    for span in spans:
        shard.ask(co.Select(*span, limit=0))

    shard.do(puts(b"user/%d/session", range(6_000)))

    assert [shard.changes(*span, 2) for span in spans] == [[]] * len(spans)


def test_compaction_invalidates_only_ranges_that_changed():
    shard = Shard()
    shard.do(kv.Put(b"a", b"secret"), puts(b"b%d", range(500)))
    assert shard.changes(b"a", b"b", 2) == [(2, b"a")]

    shard.do(co.Compact(shard.revision))

    assert (shard.changes(b"a", b"b", 2), shard.changes(b"a", b"b", 3)) == (COMPACTED, [])
    assert not shard.history.trimmed.rows


def test_changes_before_restore_or_revision_lift_are_compacted():
    shard, restored = Shard(), Shard()
    shard.do(puts(b"b%d", range(500)))

    restored.machine.restore(list(shard.machine.freeze()))
    shard.do(kv.Lift(1_000))

    assert restored.changes(b"x", b"y", 2) == shard.changes(b"x", b"y", 3) == COMPACTED


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_range_query_returns_all_changes_or_compacted_error(seed, monkeypatch):
    limits = {"UNSUMMARIZED_KEYS_MAX": 20, "SUMMARY_RANGES_MAX": 32, "WATCHED_RANGES_MAX": 6, "_EXAMINED_KEYS_MAX": 4}
    for name, limit in limits.items():
        monkeypatch.setattr(trimmed, name, limit)
    random, shard, unasked, rows, answered = Random(seed), Shard(80), Shard(80), [], 0
    spans = [(b"%03d" % first, b"%03d" % (first + random.choice((1, 3, 100)))) for first in range(0, 300, 30)]

    for _ in range(300):
        first = random.randrange(300)
        numbers = range(first, first + random.choice((1, 1, 1, 3, 90)))
        command = puts(b"%03d", numbers) if len(numbers) > 1 else kv.Put(b"%03d" % first, bytes(first * 20))
        for each in (shard, unasked):
            each.do(command)
        rows += [(shard.revision, b"%03d" % number) for number in numbers]
        (start, end), since = random.choice(spans), max(shard.history.floor - random.randrange(8), 2)

        if (found := shard.changes(start, end, since)) != COMPACTED:
            assert found == [row for row in rows if row[0] >= since and start <= row[1] < end]
            answered += 1
        kept = shard.history.trimmed
        assert (len(kept.rows) <= 10, len(kept._ranges) <= 32, len(kept._watched) <= 6) == (True, True, True)

    assert 50 < answered < 290
    assert list(shard.machine.freeze()) == list(unasked.machine.freeze())
