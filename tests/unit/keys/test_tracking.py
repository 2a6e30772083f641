"""The history, leases and deadlines of a key-value machine, also with transactions, splits and snapshots."""

import itertools
import sys
from random import Random
from unittest.mock import patch

import msgspec
import pytest

from aegis_replication._core.keys import polls
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._core.transactions.commands import Prepare, Resolve, transaction_id
from aegis_replication._core.transactions.participant import is_locked
from aegis_replication._keys.coordination import arrivals, queries
from aegis_replication._keys.coordination.state import NOT_TRACKED
from aegis_replication._keys.coordination.txn_plan import answer_txn
from aegis_replication.errors import InvalidArgument, ProtocolError
from aegis_replication.log import FORMAT_INTERLEAVING, Kind, make_entry
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine import coordination as co
from aegis_replication.state_machine.base import BEHIND, COMPACTED, INVALID, LEASE_NOT_FOUND, REFUSED, Failure
from aegis_replication.state_machine.txn import Read, Txn
from tests.support import variants

FIRST, SECOND = (transaction_id(3, bytes(16), sequence) for sequence in (1, 2))
encode = msgspec.msgpack.encode


class Group:
    """A shard's machine that is tracked from revision 1 on, or restored from `pieces`."""

    def __init__(self, pieces=None):
        self.machine, self.now_ms = shard_machine(), 10_000
        if pieces is None:
            self.do(co.Track(77))
        else:
            self.machine.restore(pieces)

    def do(self, *commands, format=3):
        payload = encode([(b"", 0, 0, command) for command in commands])
        entry = make_entry(2, 1, 1, Kind.COMMANDS, payload, count=len(commands), stamp=self.now_ms << 16, format=format)
        return self.machine.apply(entry)[-1]

    def ask(self, query):
        result = answer_txn(self.machine.inner, query) if type(query) is Txn else self.machine.query(encode(query))
        return result if type(result) is Failure else query.decode_result(encode(result))

    def keys(self):
        return list(self.machine.inner.store.keys())

    def changes(self, revision=2):
        return self.ask(co.Changes(b"", None, revision)).changes


def random_command(random, step):
    def operation():
        key, value = b"%d" % random.randrange(6), random.choice((b"1", b"text"))
        expiring = kv.Store(key, value, lease), kv.Store(key, value, 0, 900), kv.Touch(key, random.choice((0, 500)))
        plain = kv.Put(key, value), kv.Take(key), kv.Increment(key), kv.DeleteRange(key, b"3")
        return random.choice([*expiring, *plain, kv.CompareAndStore(key, value, None, 0, lease)])

    lease, id_ = random.randint(1, 2), random.choice((FIRST, SECOND))
    batch = kv.batch([operation(), operation()])
    leases = co.Grant(lease, 3000), co.Renew((lease,)), co.Revoke(random.randint(1, 6)), co.Tick(1, 100 * step)
    two_phase = Prepare(id_, batch), Resolve(((id_, random.random() < 0.8),))
    return random.choice([operation(), operation(), batch, *leases, *two_phase])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_history_indexes_and_snapshots_stay_consistent_with_items(seed):
    random, group, restarted, mirror, states, revision = Random(seed), Group(), Group(), {}, {}, 1
    for step in range(400):
        if step % 20 == 0:
            restarted = Group(restarted.machine.freeze())
        group.now_ms = restarted.now_ms = group.now_ms + 100
        command = random_command(random, step)

        assert group.do(command) == restarted.do(command)

        for change in group.changes(revision + 1):
            assert mirror.pop(change.key, None) == (change.before and (change.before.value, change.before.version))
            if change.after:
                mirror[change.key] = (change.after.value, change.after.version)
        inner = group.machine.inner
        revision, items = inner.revision, dict(inner.store.items())
        assert mirror == {key: item[:2] for key, item in items.items()} == states.setdefault(revision, dict(mirror))
        assert sorted(inner.tracked.due_keys(2**62)) == [key for key, item in items.items() if any(item[5:])]
        leased = [key for lease in inner.tracked.leases.since(1) for key in inner.tracked.keys_of_lease(lease.id)]
        assert sorted(leased) == [key for key, item in items.items() if any(item[4:5])]
    assert group.machine.digest() == restarted.machine.digest()
    for at, state in states.items():
        page = group.ask(co.Select(at=at, limit=2))
        pairs = page.items + (group.ask(co.Select(page.cursor, at=at)).items if page.cursor else [])
        assert [(key, (item.value, item.version)) for key, item in pairs] == sorted(state.items())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_historical_reads_match_model_while_history_is_trimmed(seed):
    random, group, keys = Random(seed), Group(), [b"%d" % number for number in range(8)]
    group.do(co.LimitHistory(rows_max=90))
    machine, states = group.machine.inner, {1: []}
    for _ in range(400):
        first, second = random.choices(keys, weights=[9, *[1] * 7], k=2)
        writes = kv.Put(first, b"1"), kv.Delete(second), kv.Put(second, b"2"), kv.DeleteRange(first, second)
        group.do(random.choice([*writes, kv.batch(random.sample(writes, 3))]))
        states[machine.revision] = [kv.KeyValue(key, *item[:2]) for key, item in machine.store.items()]
        at = random.randint(
            max(machine.tracked.history.floor, machine.revision - random.choice((2, 99)), 1), machine.revision
        )
        start, end = random.choice(keys), random.choice([*keys, None])
        expected = [item for item in states[at] if start <= item.key < (end or b"z")]

        def ask(query, at=at):
            return query.decode_result(encode(group.ask(co.AsOf(77, at, query)).result))

        assert list(ask(kv.Range(start, end)).items) == expected == list(ask(kv.ReverseRange(start, end)).items)[::-1]
        assert [each.version for each in ask(kv.GetMany(tuple(keys))) if each] == [each.version for each in states[at]]
        if at > machine.tracked.history.floor:
            [found] = group.ask(Txn((Read(0, start, end, at),))).outcomes
            assert [kv.KeyValue(key, item.value, item.version) for key, item in found.items] == expected

    group.do(co.Compact(machine.revision))
    index = machine.tracked.history.by_key
    assert (index._rows, index._last_removals, list(index._removed)) == ({}, {}, [])


def lines_run(work):
    """Return how many lines of Python `work()` executes."""
    events, previous = itertools.count(), sys.gettrace()

    def trace(*_):
        next(events)
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
    return next(events)


@variants.quick("txn")
@pytest.mark.parametrize(
    "query",
    [
        *(co.AsOf(77, 2, each) for each in (kv.GetMany((b"a1",)), kv.Range(b"a", b"b"), kv.Summarize(b"a", b"b"))),
        co.AsOf(77, 2, kv.ReverseRange(b"", b"b")),
        co.Select(b"a", b"b", at=2),
        Txn((Read(0, b"a", b"b", at=2),)),
    ],
    ids=["get", "list", "count", "reverse list", "select", "txn"],
)
def test_historical_read_cost_is_independent_of_unrelated_writes(query):
    group, work = Group(), []
    group.do(kv.batch([kv.Put(b"a1", b"1"), kv.Put(b"a2", b"1")]), kv.Delete(b"a1"))
    for number in (100, 3000):
        group.do(kv.batch(kv.Put(b"x%d" % each, b"") for each in range(number)), kv.DeleteRange(b"x2"))
        assert type(group.ask(query)) is not Failure
        work.append(lines_run(lambda: group.ask(query)))

    assert work[1] <= work[0]


@pytest.mark.long
def test_historical_read_does_not_scan_previously_deleted_keys():
    group = Group()
    group.do(kv.batch(kv.Put(b"%04d" % each, b"") for each in range(2000)), kv.DeleteRange(b"", b"1990"))
    group.do(kv.Delete(b"1990"))

    [(key, _)] = group.ask(co.Select(at=3, limit=1)).items

    assert (key, group.machine.inner.tracked.scanned_rows < 10) == (b"1990", True)


def test_only_select_returns_the_metadata_of_an_item():
    group = Group()

    group.do(kv.Put(b"a", b"0"), kv.Store(b"a", b"1", ttl_ms=500), kv.Increment(b"a"))

    assert group.ask(co.Select()).items == [(b"a", co.WholeItem(b"2", 4, 2, 3, 0, 10_500))]
    plain = [group.machine.query(encode(each)) for each in (kv.Get(b"a"), kv.GetMany((b"a",)), kv.Range())]
    assert plain == [(b"2", 4), [(b"2", 4)], ([(b"a", b"2", 4)], None)]
    assert group.do(kv.Take(b"a")) == (b"2", 4)


def test_a_put_clears_a_ttl_and_a_touch_extends_it():
    group = Group()
    group.do(*(kv.Store(key, b"", ttl_ms=500) for key in (b"a", b"b", b"c")), kv.Put(b"a", b""), kv.Touch(b"b", 501))

    group.now_ms += 500
    group.do(co.Tick(1, 0))

    assert (group.keys(), group.changes()[-1].cause) == ([b"a", b"b"], co.EXPIRY)


def test_a_lease_expires_by_the_lease_clock_of_the_current_term():
    group = Group()
    group.do(co.Grant(5, 1000), kv.Store(b"b", b"", 5), kv.Store(b"a", b"", 5), co.Tick(1, 400), co.Renew((5,)))
    group.now_ms += 10**9

    group.do(co.Tick(1, 1399), co.Tick(2, 9999))
    assert group.ask(co.LeaseKeys(5)).keys == (b"a", b"b")
    group.do(co.Tick(1, 1400))

    assert [(change.revision, change.key) for change in group.changes(4)] == [(4, b"a"), (4, b"b")]
    assert group.do(co.Renew((5,))) == [0]
    assert group.do(kv.batch([kv.Put(b"x", b""), kv.Store(b"a", b"", 5)])).status == LEASE_NOT_FOUND
    assert group.keys() == []


def test_leases_enforce_ownership_and_count_limit(monkeypatch):
    monkeypatch.setattr("aegis_replication._keys.coordination.commands.LEASES_MAX", 2)
    group = Group()
    group.do(co.Grant(1, 1000, b"ada"), co.Grant(2, 1000, b"bob"))

    results = [group.do(each) for each in (co.Grant(1, 1000, b"bob"), co.Renew((1, 2), b"bob"), co.Revoke(1, b"bob"))]

    assert results == [False, [0, 1000], False]
    assert [lease.id for lease in group.ask(co.Leases(owner=b"bob")).leases] == [2]
    assert group.ask(co.Leases(limit=1)).cursor == 2
    assert group.do(co.Grant(3, 1000)).status == INVALID
    assert group.do(co.Revoke(1)) is True


@pytest.mark.parametrize(("owner", "stays"), [(b"ada", False), (b"bob", True)])
def test_only_its_owners_revoke_removes_the_mark_of_an_annulled_lease(owner, stays):
    group = Group()
    assert group.do(co.Grant(5, 1000, b"ada"), co.Annul(5, b"ada"), format=FORMAT_INTERLEAVING) is True

    assert group.do(co.Revoke(5, owner)) is False

    assert bool(group.machine.inner.tracked.leases.get_mark(5)) is stays


@pytest.mark.parametrize("limit", ["KEYS_PER_REPLY_MAX", "REPLY_BYTES_MAX"])
def test_keys_of_a_lease_come_in_pages(limit, monkeypatch):
    monkeypatch.setattr(queries, limit, 2)
    group = Group()
    group.do(co.Grant(5, 1000), *[kv.Store(key, b"", 5) for key in (b"a", b"b", b"c")])

    assert group.ask(co.LeaseKeys(5)) == kv.KeyPage((b"a", b"b"), b"c")
    assert group.ask(co.LeaseKeys(5, start=b"c")) == kv.KeyPage((b"c",), None)


def test_untracked_group_has_no_leases():
    group = Group(shard_machine().freeze())

    page = group.ask(co.Leases())

    assert (page.leases, page.cursor, group.ask(co.LeaseKeys(5)).keys) == ([], None, ())


@pytest.mark.parametrize(
    "query", [co.AsOf(77, 1, kv.Range()), co.Select(), co.SelectLock(b"a"), co.Changes(b"", None, 1)]
)
def test_untracked_group_refuses_queries_that_need_a_history(query):
    assert Group(shard_machine().freeze()).ask(query) == NOT_TRACKED


def test_tick_expires_a_bounded_number_of_keys():
    group = Group()
    group.do(kv.batch(kv.Store(b"%d" % number, b"", ttl_ms=1) for number in range(1200)))

    group.now_ms += 1
    group.do(co.Tick(1, 0))

    assert len(group.keys()) == 200


def test_prepared_transaction_delays_expiry_of_its_fencing_key():
    group = Group()
    token = group.do(co.Grant(5, 1000), kv.Store(b"lock", b"", 5))
    fenced = kv.batch([], [kv.Condition(b"lock", expect_version=token)])

    group.do(Prepare(FIRST, fenced), co.Tick(1, 1000))

    assert group.keys() == [b"lock"]
    assert group.do(Prepare(SECOND, fenced)).status == REFUSED
    group.do(Resolve(((FIRST, True),)))
    assert group.keys() == []


SHARED_LOCKS = [kv.batch([], [kv.Condition(b"b", expect=b"up")]), kv.batch([kv.MarkRevision(2, 1, b"", None)])]


@variants.quick("Select(start=b'', end=None, at=0, limit=1000, history_id=0)-expired-key")
@pytest.mark.parametrize("locking", SHARED_LOCKS, ids=["key", "range"])
@pytest.mark.parametrize("ending", [co.Revoke(5), co.Tick(1, 1000)], ids=["revoked", "expired"])
@pytest.mark.parametrize("read", [kv.Get(b"b"), kv.GetMany((b"a", b"b")), kv.Range(b"a", b"c"), co.Select()], ids=repr)
def test_no_read_finds_a_locked_key_of_an_ended_lease(locking, ending, read):
    group = Group()
    group.do(co.Grant(5, 1000), kv.Put(b"a", b""), kv.Store(b"b", b"up", 5), kv.Store(b"c", b"", 0, 9000))
    group.do(Prepare(FIRST, locking))
    assert type(group.ask(read)) is not Failure

    group.do(ending)

    assert group.ask(read).status == REFUSED
    assert Failure not in [type(group.ask(other)) for other in (kv.Get(b"a"), kv.Range(b"", b"b"), kv.Range(b"c"))]
    group.do(Resolve(((FIRST, True),)))
    assert (group.keys(), type(group.ask(read)) is Failure) == ([b"a", b"c"], False)


@pytest.mark.parametrize(("format", "left"), [(FORMAT_INTERLEAVING - 1, 150), (FORMAT_INTERLEAVING, 0)])
def test_end_of_a_range_lock_deletes_all_keys_of_an_ended_lease(format, left):
    group = Group()
    group.do(co.Grant(5, 1000), *[kv.Store(b"%d" % number, b"", 5) for number in range(250)])
    group.do(Prepare(FIRST, SHARED_LOCKS[1]), Prepare(SECOND, SHARED_LOCKS[1]), co.Revoke(5))

    group.do(Resolve(((FIRST, True),)), format=format)
    assert len(group.keys()) == 250
    group.do(Resolve(((SECOND, True),)), format=format)

    assert len(group.keys()) == left


def test_prepared_transaction_commits_atomically_after_lease_revocation():
    group = Group()
    group.do(co.Grant(5, 1000), Prepare(FIRST, kv.batch([kv.Store(b"a", b"", 5), kv.Put(b"b", b"")])), co.Revoke(5))
    assert is_locked(group.ask(co.Select()))

    group.do(Resolve(((FIRST, True),)))

    rows = [(change.revision, change.key, change.after and change.after.version) for change in group.changes()]
    assert rows == [(3, b"a", 2), (3, b"b", 2), (4, b"a", None)]


@pytest.mark.parametrize("trim", [co.LimitHistory(rows_max=2), co.LimitHistory(bytes_max=150), co.Compact(2)])
def test_history_is_trimmed_at_revision_boundaries(trim):
    group = Group()
    group.do(kv.batch([kv.Put(b"a", b""), kv.Put(b"b", b"")]), kv.Delete(b"a"))

    assert group.do(trim) == 2

    assert group.ask(co.TrackingStats()).rows == len(group.changes(3)) == 1
    assert len(group.ask(co.Select(at=2)).items) == 2
    assert group.ask(co.Select(at=1)).status == group.ask(co.Changes(b"", None, 2)).status == COMPACTED
    assert (group.ask(co.Select(at=4)).status, group.do(co.Compact(4)).status) == (BEHIND, INVALID)


def test_history_is_shortened_in_steps(monkeypatch):
    monkeypatch.setattr("aegis_replication._keys.coordination.history.STEP_KEYS", 3)
    group = Group()
    group.do(*[kv.Put(b"a", b"")] * 10)
    history = group.machine.inner.tracked.history

    assert [history.count for _ in history.shorten(2, 10**6)] == [9, 6, 3]
    assert history.count == 2


def test_page_of_changes_can_end_inside_a_revision():
    group = Group()
    group.do(kv.batch(kv.Put(key, bytes(600_000)) for key in (b"a", b"b", b"c")))

    first = group.ask(co.Changes(b"", None, 2))
    second = group.ask(co.Changes(b"", None, first.next_revision, first.next_position))

    assert [[change.key for change in page.changes] for page in (first, second)] == [[b"a", b"b"], [b"c"]]
    assert (second.next_revision, second.next_position) == (3, 0)


@pytest.mark.parametrize("strategy", ["range", "hash"])
def test_a_split_divides_the_history_and_copies_the_leases(strategy):
    parent = Group()
    stores = [kv.Store(bytes([number]), b"", 5) for number in range(0, 256, 8)]
    parent.do(co.Tick(1, 300), co.Grant(5, 1000), kv.batch(stores))
    changes = parent.changes()

    parent.do(Split(strategy, b"\x80"))

    for half in (parent, Group(parent.machine.inner.split_off.first_snapshot())):
        assert 0 < len(half.keys()) < len(stores)
        assert half.changes() == [change for change in changes if change.key in set(half.keys())]
        assert half.ask(co.Select()).header == co.Header(77, 2, 0, 0, 10_000, 300)
        assert list(half.ask(co.LeaseKeys(5)).keys) == half.keys()
        half.do(co.Tick(1, 1300))
        assert half.keys() == []


def test_restored_backup_keeps_leases_and_rejects_foreign_watch_cursors():
    original = Group()
    original.do(co.Grant(5, 1000), kv.Store(b"a", b"", 5))
    early, late = (Group(original.machine.freeze()) for _ in range(2))

    early.do(kv.Lift(1000))
    late.do(kv.Lift(2000))

    for header in (original.ask(co.Select()).header, late.ask(co.Select()).header):
        assert early.ask(co.Changes(b"", None, header.revision + 1, 0, 0, header.history_id)).status == COMPACTED
    assert early.ask(co.TrackingStats()).rows == 0
    assert early.ask(co.Leases()).leases == original.ask(co.Leases()).leases


def test_snapshot_ignores_later_writes_and_restore_rejects_truncation():
    group = Group()
    group.do(co.Grant(5, 1000), kv.Store(b"a", b"", 5))
    pieces, lazy = list(group.machine.freeze()), group.machine.freeze()
    group.do(co.Revoke(5), co.Compact(3))
    digest = group.machine.digest()

    for count in range(len(pieces)):
        with pytest.raises(ProtocolError):
            group.machine.restore(pieces[:count])

    assert (list(lazy), group.machine.digest()) == (pieces, digest)


@pytest.mark.parametrize(
    ("position", "change", "message"),
    [
        pytest.param(-2, lambda rows: rows[::-1], "out of order", id="reversed changes"),
        pytest.param(-2, lambda rows: rows[:1] * 2, "out of order", id="repeated change"),
        pytest.param(-2, lambda rows: [*rows, [9, *rows[0][1:]]], "more than its", id="extra change"),
        pytest.param(-3, lambda rows: [*rows, [9, *rows[0][1:]]], "more than its", id="extra lease"),
    ],
)
def test_restore_rejects_inconsistent_history_or_leases_and_keeps_the_state(position, change, message):
    group = Group()
    group.do(co.Grant(5, 1000), kv.Put(b"a", b""), kv.Put(b"b", b""))
    pieces, digest = list(group.machine.freeze()), group.machine.digest()
    pieces[position] = encode(change(msgspec.msgpack.decode(pieces[position])))

    with pytest.raises(ProtocolError, match=message):
        group.machine.restore(pieces)

    assert group.machine.digest() == digest


@pytest.mark.parametrize(
    "command",
    [
        *(kv.Store(b"", b"", -1), kv.Store(b"", b"", 1, 1), kv.batch([kv.Touch(b"", 2**63)]), co.Grant(0, 1000)),
        *(co.Grant(1, 999), co.Renew((1,) * 1001), co.Revoke(1, bytes(17)), co.LimitHistory(-1)),
        *(co.Track(1), co.Tick(1, 1)),
    ],
)
def test_an_invalid_command_is_refused_before_it_is_logged(command):
    with pytest.raises(InvalidArgument):
        shard_machine().check(encode((b"", 0, 0, command)))


@variants.quick("limit0")
@pytest.mark.parametrize("limit", [co.LimitHistory(rows_max=1), co.LimitHistory(rows_max=5), co.LimitHistory(0, 500)])
def test_put_fast_path_matches_batch_path(limit):
    fast, slow, random = Group(), Group(), Random(1)
    fast.do(limit)
    slow.do(limit)

    for _ in range(100):
        put = kv.Put(random.choice((b"a", b"b", b"c")), bytes(random.choice((0, 10, 300))))
        other = random.choice((kv.batch([put, kv.Store(b"a", b"", ttl_ms=9)]), kv.Delete(b"b"), kv.Delete(b"z")))
        fast.do(put, other)
        slow.do(kv.batch([put]), other)

        assert fast.ask(co.TrackingStats()) == slow.ask(co.TrackingStats())
        assert [*fast.machine.inner.freeze()] == [*slow.machine.inner.freeze()]


def queued(count, prefix=b""):
    return [kv.Put(b"%bwaiting/%03d" % (prefix, number), b"") for number in reversed(range(count))]


def rows_scanned_by(group, query):
    group.machine.inner.tracked.scanned_rows = 0
    group.ask(query)
    return group.machine.inner.tracked.scanned_rows


@pytest.mark.long
def test_select_lock_returns_the_neighbors_of_a_waiter_after_any_change():
    random, group = Random(1), Group()
    group.do(co.LimitHistory(6), *queued(40))
    for step in range(300):
        for sequence in range(random.choice((1, 1, 9))):
            key, id_ = b"waiting/%03d" % random.randrange(40), transaction_id(3, bytes(16), 10 * step + sequence + 1)
            two_phase = Prepare(id_, kv.batch([kv.Put(key, b""), kv.Put(key, b"2")])), Resolve(((id_, True),))
            leased = co.Grant(5, 1000), kv.Store(key, b"", 5)
            group.do(*random.choice([two_phase, leased, [co.Revoke(5)], [kv.Put(key, b"")], [kv.Delete(key)]]))
        if step == 200:
            group.ask(co.SelectLock(b""))
            group.do(Split("range", b"waiting/020"))
        name = b"%03d" % random.randrange(40)

        found = group.ask(co.SelectLock(b"", name)).items

        queue = sorted(group.ask(co.Select()).items, key=lambda pair: pair[1].version)
        own = [pair for pair in queue if pair[0].endswith(name)]
        ahead = queue[: queue.index(own[0])] if own else queue
        assert found == sorted({*own, *ahead[-1:], *[pair for pair in queue if pair not in own][:1]})


def test_select_lock_rescans_only_the_queues_that_exceeded_the_limit(monkeypatch):
    monkeypatch.setattr(arrivals, "KEYS_MAX", 120)
    group = Group()
    for prefix in (b"a", b"b", b"c"):
        group.do(*queued(50, prefix))
        group.ask(co.SelectLock(prefix))

    group.do(kv.Delete(b"cwaiting/007"))

    assert [rows_scanned_by(group, co.SelectLock(prefix)) for prefix in (b"c", b"a")] == [3, 52]


def test_select_lock_returns_only_a_cursor_if_the_holders_exceed_a_reply():
    group = Group()
    group.do(*[kv.Put(b"a/holder/%d" % slot, bytes(kv.REPLY_BYTES_MAX // 2)) for slot in range(3)])

    page = group.ask(co.SelectLock(b"a/"))

    assert (page.items, page.cursor) == ([], b"a/")


def test_poll_of_an_unchanged_key_scans_no_rows():
    group = Group()
    group.do(kv.Put(b"a", b""), *queued(20))

    assert rows_scanned_by(group, co.Changes(b"a", b"a\0", 3)) == 0
    assert len(group.ask(co.Changes(b"a", b"a\0", 2)).changes) == 1


@pytest.mark.parametrize("end_of", [lambda key: key + b"\0", kv.prefix_end], ids=["key", "prefix"])
def test_write_examines_only_the_poll_of_its_own_long_key_or_prefix(end_of):
    group, parked, keys = Group(), polls.Polls(), [bytes(100) + b"%d" % number for number in range(20)]
    history = group.machine.inner.tracked.history
    for caller, key in enumerate(keys):
        parked.park(caller, co.Changes(key, end_of(key), 2, wait_ms=100), history, 1, 0.0)
    group.do(kv.Put(keys[1], b""))

    with patch.object(polls, "has_key_in", wraps=polls.has_key_in) as examined:
        ready = parked.take_ready(history, 2, 0.0)

    assert ([caller for caller, _ in ready], examined.call_count) == ([1], 1)


def test_write_wakes_exactly_the_polls_whose_range_has_one_of_its_keys():
    random = Random(1)
    keys = sorted(bytes(key) for size in (1, 2, 3) for key in itertools.product((0, 1, 255), repeat=size))
    for _ in range(50):
        group, parked = Group(), polls.Polls()
        history, written = group.machine.inner.tracked.history, random.sample(keys, random.randint(1, 8))
        starts = random.sample([b"", *keys], 12)
        spans = [(key, random.choice([key + b"\0", key + b"\1", kv.prefix_end(key), None])) for key in starts]
        for span in spans:
            parked.park(span, co.Changes(*span, 2, wait_ms=100), history, 1, 0.0)
        group.do(kv.batch([kv.Put(key, b"") for key in written]))

        woken = [span for span, _ in parked.take_ready(history, 2, 0.0)]

        assert woken == [span for span in spans if polls.has_key_in(sorted(written), *span)]


@pytest.mark.long
def test_select_lock_forgets_the_waiters_that_a_restore_has_lost():
    group = Group()
    group.do(*queued(10))
    saved, before = [*group.machine.freeze()], group.ask(co.SelectLock(b"")).items
    group.do(*queued(20))
    assert group.ask(co.SelectLock(b"")).items != before

    group.machine.restore(saved)

    assert group.ask(co.SelectLock(b"")).items == before
