"""Versions, histories and cursors through many splits and merges of shard machines, without a cluster."""

from collections import defaultdict
from contextlib import suppress
from itertools import count
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from aegis_replication._core.coordination.cursors import decode_cursor, position_after, position_in, translated
from aegis_replication._core.coordination.feed import Feed
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.keys.shards.merge_machine import Freeze
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._keys.coordination import ancestry, merging, queries
from aegis_replication.errors import Compacted, InvalidCommand
from aegis_replication.log import FORMAT_HIGHEST, FORMAT_SHARDING
from aegis_replication.shard.map import Shard, token_of
from aegis_replication.state_machine.base import COMPACTED, Failure
from aegis_replication.state_machine.commands import Batch, GetMany, Lift, Put, encode_command, encode_query
from aegis_replication.state_machine.coordination import AsOf, LimitHistory, Select, Track
from aegis_replication.state_machine.limits import REVISION_HIGHEST
from aegis_replication.state_machine.message import contains
from tests.support.merged_shards import apply, split, take_over
from tests.support.variants import long, quick

KEYS = [bytes([letter]) for letter in b"abcdefghijklmnopqrstuvwx"]
ALL = (b"", None)

both_strategies = pytest.mark.parametrize("strategy", ["range", "hash"])


class Shards:
    """The machines of adjacent shards, and the values that each key has had. `format` is that of their entries."""

    def __init__(self, strategy, rows_max=100_000, format=FORMAT_HIGHEST):
        self.strategy, self.format, self._numbers = strategy, format, count(3)
        self.keys = sorted(KEYS, key=self.token)
        self.machines = {Shard(2, b"", None): shard_machine()}
        self.values = defaultdict(list)
        apply(self.machines[self.shard_of(b"a")], Track(2**62, rows_max))

    def token(self, key):
        return token_of(self.strategy, key)

    def shard_of(self, key):
        return next(shard for shard in self.machines if contains(shard.tokens, self.token(key)))

    def state_of(self, key):
        return self.machines[self.shard_of(key)].inner

    def write(self, *keys):
        """Write keys of one shard in one revision."""
        for key in keys:
            self.values[key].append(b"%d" % next(self._numbers))
        apply(self.machines[self.shard_of(keys[0])], Batch(tuple(Put(key, self.values[key][-1]) for key in keys)))

    def split(self, key):
        shard, at = self.shard_of(key), self.token(key)
        if at != shard.start:
            apply(parent := self.machines.pop(shard), Split(self.strategy, at))
            self.machines |= {replace(shard, end=at): parent, Shard(next(self._numbers), at, shard.end): split(parent)}

    def merge(self, key, *, to_left=True):
        """Merge the shard of `key` and its left neighbour."""
        right = self.shard_of(key)
        left = next(shard for shard in self.machines if shard.end == right.start)
        kept, gone = (left, right) if to_left else (right, left)
        receiver, donor = self.machines.pop(kept), self.machines.pop(gone)
        apply(donor, Freeze(), format=self.format)
        receiver.inner.partners = {gone.id: donor.inner}
        take_over(receiver, donor, gone.id, boundary=right.start, is_left=not to_left, format=self.format)
        self.machines[Shard(kept.id, left.start, right.end)] = receiver

    def cycle(self, times, key=None):
        """Split at `key`, write on both sides, and merge."""
        for number in range(times):
            self.split(key or self.keys[12])
            self.write(self.keys[1])
            self.write(self.keys[-1])
            self.merge(key or self.keys[12], to_left=bool(number % 2))

    def restart(self):
        for shard, machine in self.machines.items():
            self.machines[shard] = restored = shard_machine()
            restored.restore(machine.freeze())
            assert list(restored.freeze()) == list(machine.freeze())

    def ask(self, shard, query):
        result = self.machines[shard].inner.query(encode_query(query))
        if type(result) is Failure:
            assert result.status == COMPACTED, result
            raise Compacted(str(result))
        return query.decode_result(msgspec.msgpack.encode(result))

    def positions(self, span=ALL):
        return [position_after(each, self.ask(each, Select(*span, limit=0)), initial=False) for each in self.machines]

    def changes_since(self, positions, span=ALL, *, knows_parts=True):
        """Return all changes of `span` after `positions`, as a watch delivers them."""
        feeds, changes = {}, []
        for shard in self.machines:
            found = self.ask(shard, Select(*span, limit=0))
            found = found if knows_parts else replace(found, parts=(), quiet_since=())
            feeds[shard] = Feed(span, position_in(shard, positions, ALL, found), self.token)
        for shard, feed in feeds.items():
            while feed.position.revision <= self.machines[shard].inner.revision:
                current = {each.start: other.position for each, other in feeds.items()}
                changes += feed.accept(self.ask(shard, feed.query(0)), current)
        return changes

    def value_at(self, positions, key):
        """Return the value of `key` as a snapshot with these positions reads it."""
        shard, token = self.shard_of(key), self.token(key)
        [at] = translated(positions, (token, token + b"\0"), self.ask(shard, Select(key, key + b"\0", limit=0)))
        [item] = self.ask(shard, AsOf(at.history_id, at.revision - 1, GetMany((key,)))).result
        return item and item[0]


def by_key(changes):
    values = defaultdict(list)
    for change in changes:
        values[change.key].append(change.value)
    return values


def cursor_of(change):
    return decode_cursor(change.cursor)[1]


@pytest.mark.long
@both_strategies
def test_versions_grow_only_with_writes(strategy):
    shards = Shards(strategy)

    shards.cycle(100)

    assert shards.state_of(b"a").revision == 101


@pytest.mark.long
@both_strategies
def test_cursor_and_snapshot_outlast_more_merges_than_there_are_origins(strategy):
    shards = Shards(strategy)
    shards.write(*shards.keys)
    start, first = shards.positions(), {key: values.pop() for key, values in shards.values.items()}

    shards.cycle(2 * ancestry.ORIGINS_MAX)

    assert by_key(shards.changes_since(start)) == {key: values for key, values in shards.values.items() if values}
    assert {key: shards.value_at(start, key) for key in KEYS} == first
    assert len(shards.state_of(b"a").tracked.history.ancestry.parts) == 2


@pytest.mark.long
@both_strategies
def test_unchanged_key_keeps_its_cursor_and_snapshot_while_merged_histories_are_trimmed(strategy):
    shards = Shards(strategy, rows_max=3)
    shards.write(quiet := shards.keys[20])
    start = shards.positions()

    shards.cycle(2 * ancestry.ORIGINS_MAX)
    shards.write(quiet)

    assert by_key(shards.changes_since(start, (quiet, quiet + b"\0"))) == {quiet: shards.values[quiet][1:]}
    assert shards.value_at(start, quiet) == shards.values[quiet][0]
    with pytest.raises(Compacted):
        shards.changes_since(start)
    with pytest.raises(Compacted):
        shards.value_at(start, shards.keys[1])


@quick("1-range")
@both_strategies
@pytest.mark.parametrize("merges", [1, 3])
def test_cursor_of_a_quiet_range_outlasts_the_trimming_of_its_earlier_changes_on_the_other_side(strategy, merges):
    shards, span = Shards(strategy, rows_max=20), (b"b", b"w")
    other = b"a"
    watched = next(key for key in KEYS[1:20] if (key in shards.keys[:12]) != (other in shards.keys[:12]))
    shards.split(shards.keys[12])
    for _ in range(15):
        shards.write(watched)
    start = shards.positions()
    shards.write(other)

    for _ in range(merges):
        shards.split(shards.keys[12])
        shards.merge(shards.keys[12])
        for _ in range(100):
            shards.write(other)

    assert shards.changes_since(start, span) == []


@pytest.mark.parametrize(("rows_max", "kept"), [(11, 20), (8, 8)])
def test_only_a_lower_limit_trims_a_merged_history(rows_max, kept):
    shards = Shards("range", rows_max=10)
    shards.split(b"m")
    for key in (b"a",) * 10 + (b"x",) * 10:
        shards.write(key)
    shards.merge(b"m")

    apply(shards.machines[shards.shard_of(b"a")], LimitHistory(rows_max))

    assert shards.state_of(b"a").tracked.history.count == kept


@quick("range")
@both_strategies
def test_every_cursor_between_ties_resumes_exactly(strategy, monkeypatch):
    monkeypatch.setattr(queries, "SCANNED_ROWS_MAX", 2)
    shards = Shards(strategy)
    start, keys = shards.positions(), shards.keys
    for key in keys[4::4]:
        shards.split(key)
    for first in range(0, len(keys), 4):
        shards.write(*keys[first : first + 3])
    for key in keys[4::4]:
        shards.merge(key)

    changes = shards.changes_since(start)

    assert by_key(changes) == shards.values
    assert [change.ends_revision for change in changes] == [False] * 17 + [True]
    for number, change in enumerate(changes, 1):
        assert by_key(changes[:number] + shards.changes_since(cursor_of(change))) == shards.values


@pytest.mark.long
@both_strategies
@pytest.mark.parametrize("seed", [1, *long(2, 3, 4)])
@pytest.mark.parametrize("rows_max", [8, 100_000])
def test_cursors_are_exact_or_refused_through_an_upgrade_and_random_changes(strategy, rows_max, seed, monkeypatch):
    """With a history that holds everything, none from after the upgrade is refused."""
    random, shards = Random(seed), Shards(strategy, rows_max, FORMAT_SHARDING)
    monkeypatch.setattr(queries, "SCANNED_ROWS_MAX", random.choice((2, 7, 1000)))
    cursors = []  # each with the number of values of each key before it, and the entry format at its time

    for step in range(150):
        shards.format = FORMAT_SHARDING if step < 30 else FORMAT_HIGHEST
        key, chance = random.choice(KEYS), random.random()
        if chance < 0.2:
            shards.split(key)
        elif chance < 0.4 and shards.shard_of(key).start:
            shards.merge(key, to_left=random.random() < 0.5)
        elif chance < 0.43:
            shards.restart()
        else:
            shards.write(
                *[each for each in random.sample(KEYS, 4) if shards.shard_of(each) == shards.shard_of(key)] or [key]
            )
        cursors.append((shards.positions(), {key: len(shards.values[key]) for key in KEYS}, shards.format))
        positions, seen, format = random.choice(cursors[-random.choice((3, 150)) :])
        due = {key: rest for key in KEYS if (rest := shards.values[key][seen[key] :])}
        with suppress(Compacted):
            span = tuple(sorted(random.sample(KEYS, 2)))
            assert by_key(shards.changes_since(positions, span)) == {
                key: due[key] for key in due if contains(span, key)
            }
        try:
            changes = shards.changes_since(positions)
            if not any(each.row for each in positions):  # a snapshot has whole revisions
                assert shards.value_at(positions, key) == (shards.values[key][seen[key] - 1] if seen[key] else None)
        except Compacted:
            assert rows_max == 8 or format == FORMAT_SHARDING, f"seed {seed}, step {step}"
            continue
        assert by_key(changes) == due
        if changes:
            delivered = changes[: random.randrange(len(changes)) + 1]
            counts = {key: seen[key] + len(by_key(delivered)[key]) for key in KEYS}
            cursors.append((cursor_of(delivered[-1]), counts, format))


@both_strategies
def test_client_without_parts_continues_unless_it_would_meet_ties(strategy):
    shards = Shards(strategy)
    left, right = shards.keys[0], shards.keys[-1]
    shards.split(right)
    before_ties = shards.positions()
    for key in (left, right):
        shards.write(key)
    after_ties = shards.positions()
    shards.write(left)

    shards.merge(right)

    assert by_key(shards.changes_since(after_ties, knows_parts=False)) == {left: shards.values[left][1:]}
    assert by_key(shards.changes_since(before_ties, (right, right + b"\0"), knows_parts=False)).keys() == {right}
    with pytest.raises(Compacted):
        shards.changes_since(before_ties, knows_parts=False)


def test_merged_history_keeps_all_rows_until_new_ones_fill_the_limit_and_then_returns_to_it():
    shards = Shards("range", rows_max=10)
    shards.split(b"m")
    for _ in range(10):
        shards.write(b"a")
        shards.write(b"x")
    shards.merge(b"m")
    history, counts = shards.state_of(b"a").tracked.history, []

    for _ in range(40):
        apply(shards.machines[shards.shard_of(b"a")], Put(b"a", b""))
        counts.append(history.count)

    assert counts[:10] == [*range(21, 31)]
    assert max(counts) == 30
    assert counts[-5:] == [10] * 5


@pytest.mark.long
def test_history_stays_bounded_while_merges_keep_renewing_its_allowance():
    shards = Shards("range", rows_max=10)

    shards.cycle(200)

    assert shards.state_of(b"a").tracked.history.count <= 2 * merging.ROWS_MULTIPLE * 10


def test_parts_beyond_the_limit_end_cursors_instead_of_skipping_changes(monkeypatch):
    monkeypatch.setattr(ancestry, "PARTS_MAX", 2)
    shards = Shards("range", rows_max=2)
    for key in (b"h", b"p"):
        shards.split(key)
    start = shards.positions()
    for key in (b"a", b"h", b"h", b"h", b"h"):
        shards.write(key)

    shards.merge(b"h")
    shards.merge(b"p")

    assert len(shards.state_of(b"a").tracked.history.ancestry.parts) == 2
    with pytest.raises(Compacted):
        shards.value_at(start, b"a")
    assert shards.value_at(start, b"x") is None


@pytest.mark.long
@pytest.mark.parametrize("merges", [63, *long(52, 62, 70)])
def test_versions_that_entry_format_6_has_inflated_keep_rising_through_later_merges(merges):
    """The 63rd merge would pass REVISION_HIGHEST, which stopped earlier releases."""
    shards = Shards("range", format=FORMAT_SHARDING)
    shards.write(b"a")
    for _ in range(merges):
        shards.split(b"m")
        shards.merge(b"m")
        shards.write(b"a")
    shards.restart()
    inflated, start = shards.state_of(b"a").revision, shards.positions()
    shards.format, shards.values = FORMAT_HIGHEST, defaultdict(list)

    shards.cycle(10)

    assert 2**53 < inflated == shards.state_of(b"a").revision - 10 < REVISION_HIGHEST - 2**60
    assert by_key(shards.changes_since(start)) == shards.values


@pytest.mark.long
def test_writes_are_refused_before_versions_run_out():
    machine = shard_machine()
    apply(machine, Put(b"a", b"1"), Lift(REVISION_HIGHEST - 5))

    with pytest.raises(InvalidCommand, match="used up its versions"):
        machine.check(encode_command(b"", 0, 0, Put(b"a", b"2")))
    assert machine.inner.query(encode_query(GetMany((b"a",)))) == [(b"1", 1)]
