"""Txn against a model that copies the whole state for each revision, and the limits of a Txn."""

import inspect
import textwrap
from random import Random

import msgspec
import pytest
from msgspec.structs import replace

from aegis_replication._core.auth.permissions import Permissions
from aegis_replication._core.auth.rights import Rights
from aegis_replication._core.auth.rules import Role
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.protocol import wire
from aegis_replication._keys.coordination import txn_plan
from aegis_replication._keys.coordination.selector import Selector
from aegis_replication._keys.coordination.txn_plan import TxnPlan
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.errors import InvalidArgument
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.base import INVALID
from aegis_replication.state_machine.commands import Store
from aegis_replication.state_machine.coordination import Compact, Grant, Select, Track, WholeItem
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.state_machine.txn import Compare, If, Outcome, Read, Remove, Txn, Write
from tests.support import variants

encode = msgspec.msgpack.encode
LEASE, EVERYTHING = 7, Read(0, b"", None)


class Group:
    """A tracked machine with one lease."""

    def __init__(self):
        self.machine = SessionMachine(KeyValueMachine())
        self.do(Track(1))
        self.do(Grant(LEASE, 1000))

    def do(self, command):
        entry = make_entry(2, 1, 1, Kind.COMMANDS, encode([(b"", 0, 0, command)]), count=1, stamp=9 << 16, format=3)
        return command.decode_result(encode(self.machine.apply(entry)[0]))

    def ask(self, query):
        return query.decode_result(encode(self.machine.query(encode(query))))


def within(state, span):
    return sorted((key, item) for key, item in state.items() if span.start <= key < (span.end or b"\xff"))


def holds(state, compare):
    found = [getattr(item, compare.field) for _, item in within(state, compare)]
    if not found and compare.field == "value":
        return False
    signs = {"=": [0], "!=": [-1, 1], "<": [-1], ">": [1]}[compare.relation]
    return all((each > compare.operand) - (each < compare.operand) in signs for each in found or [0])


def select(state, read):
    found = pairs = within(state, read)
    for field, (low, high) in (("version", read.version_bounds), ("created", read.created_bounds)):
        pairs = [pair for pair in pairs if low <= getattr(pair[1], field) <= (high or 10**9)]
    pairs = [] if read.returns == "count" else pairs[: read.scan_limit or None]
    pairs.sort(key=lambda pair: getattr(pair[1], read.order, pair[0]), reverse=read.is_descending)
    if read.returns == "keys":
        pairs = [(key, msgspec.structs.replace(item, value=b"")) for key, item in pairs]
    return pairs[: read.limit or None], len(found), 0 < read.limit < len(pairs)


def model(states, floor, txn):
    """Return the outcomes or the error of a Txn, and add its revision to `states`."""
    revision = current = max(states)
    state, outcomes = dict(states[current]), []
    for step in txn.steps:
        if step.branch and outcomes[abs(step.branch) - 1] is not (step.branch > 0):
            outcomes.append(None)
        elif type(step) is If:
            outcomes.append(all(holds(states[current], each) for each in step.compares))
        elif type(step) is Read:
            if step.at > current or 0 < step.at <= floor:
                return "future_revision" if step.at > current else "compacted"
            outcomes.append(Outcome(revision, *select(states.get(step.at, state), step)))
        elif type(step) is Remove:
            gone = [(key, state.pop(key)) for key, _ in within(state, step)]
            revision = current + 1 if gone else revision
            outcomes.append(Outcome(revision, gone * step.returns_previous, len(gone)))
        else:
            revision = current + 1
            old = state.get(step.key, WholeItem(b"", revision, revision, 0))
            if not old.writes and None in (step.value, step.lease):
                return "key_not_found"
            if step.lease not in (None, 0, LEASE):
                return "lease_not_found"
            lease = old.lease if step.lease is None else step.lease
            state[step.key] = WholeItem(step.value or old.value, revision, old.created, old.writes + 1, lease)
            outcomes.append(Outcome(revision, [(step.key, old)] if old.writes and step.returns_previous else []))
    states[revision] = state
    return outcomes


def random_txn(random, revision):
    pick, fields = random.choice, ("value", "version", "created", "writes", "lease")

    def text():
        return b"%d" % random.randrange(8)

    def span():
        start = text()
        return pick([(start, start + b"\0"), (start, text()), (start, None)])

    def recent():
        return pick([0, 0, max(revision + 1 - random.randrange(9), 0)])

    def compare():
        field = pick(fields)
        return Compare(*span(), field, pick(["=", "!=", "<", ">"]), text() if field == "value" else recent())

    steps, branches = [], [0]
    for number in range(1, random.randint(2, 8)):
        branch, kind, flag = pick(branches), random.randrange(12), random.random() < 0.5
        if kind < 2:
            steps.append(If(branch, tuple(compare() for _ in range(random.randrange(3)))))
            branches += [number, -number]
        elif kind < 6:
            shape = pick([0, 1, 2]), pick([0, 0, 3]), pick(["key", *fields]), flag, pick(["items", "keys", "count"])
            steps.append(Read(branch, *span(), recent(), *shape, (recent(), recent()), (0, recent())))
        elif kind < 11:
            steps.append(Write(branch, text(), pick([text()] * 9 + [None]), pick([0, LEASE] * 9 + [None, 8]), flag))
        else:
            steps.append(Remove(branch, *span(), flag))
    return Txn(tuple(steps))


def compare_with_model(seed):
    random, group, states, floor = Random(seed), Group(), {1: {}}, 0
    for number in range(400):
        txn = random_txn(random, max(states))
        result = group.ask(txn) if txn.is_read_only and number % 2 else group.do(txn)
        assert (result.error or result.outcomes) == model(states, floor, txn), f"seed {seed}: {txn}"
        assert result.header.revision == max(states), f"seed {seed}"
        assert dict(group.ask(Select()).items) == states[max(states)], f"seed {seed}"
        if number % 20 == 19:
            floor = group.do(Compact(max(states) - 1))
            group.machine.restore(list(group.machine.freeze()))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_random_transactions_agree_with_the_model(seed, monkeypatch):
    if seed % 2:
        monkeypatch.setattr(MemoryStore, "counts_by_scanning", True)

    compare_with_model(seed)


MISTAKES = {
    "compares see own writes": (TxnPlan, "_compare_holds", "{}", "(yield from self._own_writes(compare))"),
    "one key satisfies a range compare": (TxnPlan, "_compare_holds", "bool(holds)", "not holds"),
    "an absent value compares": (TxnPlan, "_compare_holds", "int) and", "bytes) or"),
    "reads miss own writes": (TxnPlan, "_own_writes", "overlay[key] = item", "pass"),
    "the past is the last change": (TxnPlan, "_past_overlay", " and key not in overlay", ""),
    "the floor is readable": (TxnPlan, "_is_past", "floor + 1", "floor"),
    "counts ignore the overlay": (TxnPlan, "_count", "overlay.items()", "()"),
    "leases are not checked": (TxnPlan, "_write", "if lease and", "if False and"),
    "reads raise the revision": (TxnPlan, "_revision", "bool(self.operations)", "1"),
    "ties are reversed": (
        Selector,
        "_sort_and_truncate",
        "read = self._read",
        "read = self._read; self._pairs.reverse()",
    ),
}


@variants.quick("an absent value compares")
@pytest.mark.parametrize("mistake", MISTAKES)
def test_model_comparison_detects_injected_bugs(mistake, monkeypatch):
    owner, name, correct, wrong = MISTAKES[mistake]
    source, scope = textwrap.dedent(inspect.getsource(getattr(owner, name))), dict(vars(inspect.getmodule(owner)))
    assert correct in source
    exec(source.replace(correct, wrong), scope)
    monkeypatch.setattr(owner, name, scope[name])

    with pytest.raises(AssertionError, match="seed"):
        list(map(compare_with_model, range(3)))


@pytest.mark.parametrize(("limit", "value"), [("RESULT_BYTES_MAX", 300), ("EXTRA_ROWS_MAX", 5)])
@pytest.mark.parametrize("last", [EVERYTHING, Remove(0, b"", None, True)])
def test_a_txn_beyond_a_limit_writes_nothing(limit, value, last, monkeypatch):
    group = Group()
    monkeypatch.setattr(txn_plan, limit, value)

    result = group.do(Txn((*(Write(0, b"%d" % each, b"") for each in range(9)), last)))

    assert (result.error, result.header.revision, group.ask(Select()).items) == ("too_large", 1, [])


def test_values_do_not_count_toward_the_size_of_a_read_of_keys(monkeypatch):
    group = Group()
    group.do(Txn((Write(0, b"a", bytes(1_000)),)))
    monkeypatch.setattr(txn_plan, "RESULT_BYTES_MAX", 300)

    assert group.do(Txn((EVERYTHING,))).error == "too_large"
    assert group.do(Txn((replace(EVERYTHING, returns="keys"),))).outcomes[0].count == 1


def test_read_only_txn_rejects_writes_and_has_lower_scan_limit(monkeypatch):
    group = Group()
    group.do(Txn(tuple(Write(0, b"%d" % each, b"") for each in range(9))))
    monkeypatch.setattr(txn_plan, "QUERY_ROWS_MAX", 5)

    assert group.ask(Txn((EVERYTHING,))).error == "too_large"
    assert group.do(Txn((EVERYTHING,))).outcomes[0].count == 9
    assert group.machine.query(encode(Txn((Remove(0, b"", None),)))).status == INVALID


def test_write_that_keeps_lease_also_keeps_ttl():
    group = Group()
    group.do(Store(b"k", b"old", ttl_ms=500))

    group.do(Txn((Write(0, b"k", b"new", None),)))

    assert group.ask(Select()).items[0][1].expires_ms == 509


@pytest.mark.parametrize(
    "steps",
    [
        (If(0, (Compare(b"", None, "value", "<", 1),)),),
        (Write(1, b"", b""),),
        (Write(0, b"", b"", -1),),
        (Read(0, b"", None, limit=-1),),
        (EVERYTHING,) * 10_001,
    ],
)
def test_a_malformed_txn_is_not_logged(steps):
    with pytest.raises(InvalidArgument):
        Group().machine.check(encode((b"", 0, 0, Txn(steps))))


def test_a_shard_refuses_a_txn():
    with pytest.raises(InvalidArgument):
        shard_machine().check(encode((b"", 0, 0, Txn(()))))
    assert shard_machine().query(encode(Txn(()))).status == INVALID


@pytest.mark.parametrize("key", [b"w", b"r", b"x"])
def test_permissions_are_checked_in_untaken_branches(key):
    rights, end = Rights("shop", [Role("read", b"r"), Role("write", b"w")]), key + b"\0"
    check = Permissions(has_keys=True, is_sharded=False).check
    steps = Read(-1, key, end), If(-1, (Compare(key, end, "lease", "=", 0),)), Write(-1, key, b""), Remove(-1, key, end)

    for step, is_allowed in zip(steps, [key != b"x"] * 2 + [key == b"w"] * 2):
        txn = Txn((If(0, ()), step))
        assert (check(rights, wire.COMMAND, encode((b"", 0, 0, txn))) is None) == is_allowed
        assert (check(rights, wire.QUERY, encode(txn)) is None) == is_allowed
