"""Tests of the role that each request requires."""

from itertools import product
from typing import Any, get_args

import msgspec
import pytest

from aegis_replication._core.auth import rules
from aegis_replication._core.auth.permissions import Denial, Permissions
from aegis_replication._core.auth.rights import Prefixes, Rights
from aegis_replication._core.auth.rules import Role
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import Members, SetLease, Transfer
from aegis_replication._core.protocol.management import Describe, Rebalance
from aegis_replication._core.transactions import commands as tx
from aegis_replication._core.transactions.reservations import Reserve
from aegis_replication._keys.indexes import lookups
from aegis_replication._keys.queues import Claim
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine import coordination as co
from aegis_replication.state_machine import index_commands as ix
from tests.support import variants

SHOP = Rights("shop", [Role("read", b"r"), Role("write", b"w"), Role("admin", b"a")])
OWN, OTHERS = (each.session_prefix.ljust(16, b".") for each in (SHOP, Rights("bank", [])))
OWN_ID, OTHERS_ID = (tx.transaction_id(3, session, 1) for session in (OWN, OTHERS))
SHARDED = Permissions(has_keys=True, is_sharded=True)
GENERATION = wire.GENERATION.pack(1)
encode = msgspec.msgpack.encode


def check(command: Any, session: bytes = OWN) -> Denial | None:
    return SHARDED.check(SHOP, wire.COMMAND, GENERATION + kv.encode_command(session, 1, 1, command))


def wrapped(batch: kv.Batch) -> list[Any]:
    return [batch, tx.Prepare(OWN_ID, batch), tx.Commit(OWN_ID, batch, (2,))]


def writes(key: bytes) -> list[Any]:
    swap, clear = kv.CompareAndSet(key, b"", b""), kv.DeleteRange(key, kv.prefix_end(key))
    expiring = kv.Store(key, b""), kv.CompareAndStore(key, b"", b""), kv.Touch(key, 1), kv.Rewrite(key, b"")
    expiring += kv.IncrementExpiring(key, 1, 1), kv.UpdateFields(key, (), ((b"n", 1),), 99)
    upkeep = ix.Indexed(key, 1, ()), ix.FlagStatus(key)
    return [kv.Put(key, b""), kv.Delete(key), kv.Take(key), kv.Increment(key), swap, clear, *expiring, *upkeep]


def reads(key: bytes) -> list[Any]:
    ranges = [
        kind(key, kv.prefix_end(key))
        for kind in (kv.Range, kv.ReverseRange, kv.Summarize, kv.Keys, kv.Count, co.Select)
    ]
    return [
        kv.Get(key),
        ix.ReadMarks(key, b"index"),
        lookups.Join(key, b"r", kv.Range(b"r", b"s")),
        lookups.Join(b"r", key, kv.Range(b"r", b"s")),
        lookups.Join(b"r", b"r", ranges[0]),
        lookups.RangeWithRevision(ranges[0]),
        lookups.GetWithTerm((key,)),
        lookups.GetIfUnchanged((key,), (b"r", b"s"), 0, 0, True),
        lookups.GetIfUnchanged((), (key, kv.prefix_end(key)), 0, 0, True),
        co.AsOf(1, 1, kv.GetMany((key,))),
        kv.GetMany((b"r", key)),
        *ranges,
        co.SelectLock(key),
        co.Changes(key, kv.prefix_end(key), 1),
    ]


def test_permission_tests_cover_every_command_and_query() -> None:
    assert {*map(type, writes(b"k")), kv.Batch, *get_args(kv.Guard)} == {*get_args(kv.Command)}
    without_keys = {kv.Stats, co.TrackingStats, co.Leases, co.LeaseKeys}
    assert {*map(type, reads(b"k")), *without_keys} == {*get_args(kv.Query | lookups.LookupQuery | co.TrackingQuery)}


@pytest.mark.parametrize("kind", [each for each in get_args(ix.AnyIndexGuard) if each is not ix.CheckMarks])
def test_changing_the_marks_of_an_index_needs_write_on_its_keys(kind: Any) -> None:
    numbers = (1,) if kind in (ix.ClearMarks, ix.SealWithMarks, ix.UnsealIndex) else ()
    body = GENERATION + kv.encode_command(OWN, 1, 1, kv.Batch((kind(2, 1, b"w", b"index", *numbers),)))

    for role, is_allowed in (("read", False), ("write", True)):
        rights = Rights("shop", [Role("write", b"w"), Role(role, ix.ROOT + b"w")])
        assert (SHARDED.check(rights, wire.COMMAND, body) is None) == is_allowed


@pytest.mark.parametrize("owner", [SHOP.session_prefix, OTHERS[:5], co.ANY_OWNER])
def test_user_can_access_only_own_leases(owner: bytes) -> None:
    denials = [check(each) for each in (co.Grant(1, 1000, owner), co.Renew((1,), owner), co.Revoke(1, owner))]
    denials.append(SHARDED.check(SHOP, wire.QUERY, GENERATION + encode(co.Leases(owner=owner))))

    expected = None if owner == SHOP.session_prefix else SHOP.session_prefix
    assert {each and each.detail[1] for each in denials} == {expected}


def test_history_commands_need_admin_and_lease_grants_need_write() -> None:
    grant = kv.encode_command(OWN, 1, 1, co.Grant(1, 1000, SHOP.session_prefix))

    denials = [check(each) for each in (co.Compact(1), co.LimitHistory(1), co.Track(1), co.Tick(1, 1))]
    denials.append(SHARDED.check(SHOP, wire.QUERY, GENERATION + encode(co.LeaseKeys(1))))
    denials.append(SHARDED.check(Rights("shop", [Role("read", b"")]), wire.COMMAND, GENERATION + grant))

    assert {each.status for each in denials} == {wire.DENIED}


@pytest.mark.parametrize("key", [b"w", b"w1", b"a1", b"r1", b"x", b""])
def test_plain_batched_and_transactional_writes_need_write_role(key: bytes) -> None:
    batches = [each for write in writes(key) for each in wrapped(kv.Batch((kv.Put(b"w", b""), write)))]

    verdicts = {check(command) is None for command in writes(key) + batches}

    assert verdicts == {key.startswith((b"w", b"a"))}


@pytest.mark.parametrize("key", [b"r", b"w1", b"a1", b"x", b""])
def test_reads_and_conditions_need_read_role(key: bytes) -> None:
    objections = [check(each) for each in wrapped(kv.Batch((), (kv.Condition(key, b"guess"),)))]
    for query in map(encode, reads(key)):
        objections.append(SHARDED.check(SHOP, wire.QUERY, GENERATION + query))
        objections.append(SHARDED.check(SHOP, wire.READ, GENERATION + wire.encode_read(5, query)))

    assert {each is None for each in objections} == {key.startswith((b"r", b"w", b"a"))}


@pytest.mark.parametrize("prefix", [b"w", b"a1", b"r", b"x"])
def test_a_claim_needs_write_role_on_its_range(prefix: bytes) -> None:
    denial = check(Claim(prefix, prefix, prefix + b"z", 1, 1000))

    assert (denial is None) == prefix.startswith((b"w", b"a"))


def test_range_is_allowed_only_if_all_its_keys_are() -> None:
    bounds = [b"", b"a", b"aa", b"ab", b"a\xff", b"b", b"b\x00", b"c", b"\xff", b"\xff\xff"]
    keys = {*bounds, *filter(None, map(kv.prefix_end, bounds))}

    for *prefixes, start, end in product(bounds, bounds, bounds, [*bounds, None]):
        allowed = Prefixes(prefixes)
        inside = [key for key in keys if start <= key and (end is None or key < end)]
        assert allowed.has_range(start, end) == all(map(allowed.has, inside)), (prefixes, start, end)


@pytest.mark.parametrize("command", [kv.Put(b"w", b""), kv.Take(b"w"), kv.Batch(())])
def test_another_users_session_is_reported_as_expired(command: Any) -> None:
    assert check(command, OTHERS).status == wire.SESSION_EXPIRED


def test_user_can_prepare_and_settle_only_own_transactions() -> None:
    for kind, detail in ((tx.Resolve, True), (tx.Forget, 2), (tx.Decide, 2)):
        assert check(kind(((OWN_ID, detail),)), b"") is None
        assert check(kind(((OWN_ID, detail), (OTHERS_ID, detail))), b"").status == wire.DENIED
    assert check(tx.Prepare(OTHERS_ID, kv.Batch(()))).detail.verdict == "abandoned"


def about_users(change: Any) -> tuple[int, bytes]:
    return wire.ACCESS, encode(rules.AccessRequest(change, 1))


@variants.quick("28-\\x92\\x93\\xaagrant role\\xa4shop\\x92\\xa5admin\\xc4\\x01w\\x01")
@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (wire.ADMIN, encode(Transfer())),
        (wire.ADMIN, encode(SetLease(True))),
        (wire.MANAGE, encode(Rebalance())),
        (wire.BACKUP, b""),
        (wire.BACKUP, encode((1, 1, 0))),
        (wire.QUERY, GENERATION + encode(tx.Unsettled())),
        (wire.QUERY, GENERATION + tx.IGNORING_LOCKS + encode(kv.Get(b"x"))),
        (wire.COMMAND, GENERATION + encode((OWN, 1, 1, (99, b"w")))),
        (wire.READ, b""),
        (31, b""),
        about_users(rules.AddToken("root", bytes(32))),
        about_users(rules.GrantRole("shop", Role("read"))),
        about_users(rules.GrantRole("shop", Role("admin", b"w"))),
        about_users(rules.RemoveAllUsers()),
    ],
)
def test_management_and_unknown_requests_need_cluster_admin(kind: int, body: bytes) -> None:
    assert SHARDED.check(SHOP, kind, body).status == wire.DENIED
    assert SHARDED.check(Rights("root", [Role("admin")]), kind, body) is None


def test_prefix_admin_can_grant_roles_within_its_prefix() -> None:
    assert SHARDED.check(SHOP, *about_users(rules.GrantRole("bank", Role("write", b"a/1")))) is None


def test_user_without_roles_can_read_status_but_not_users() -> None:
    probe = Rights("probe", [])

    for kind, body in ((wire.STATUS, b""), (wire.ADMIN, encode(Members())), (wire.MANAGE, encode(Describe()))):
        assert SHARDED.check(probe, kind, body) is None
    assert SHARDED.check(probe, *about_users(None))
    assert SHARDED.check(probe, wire.COMMAND, GENERATION + kv.encode_command(b"", 0, 0, kv.Batch(())))


def test_key_prefix_roles_give_no_access_to_custom_state_machine() -> None:
    own = Permissions(has_keys=False, is_sharded=False)

    assert own.check(SHOP, wire.COMMAND, kv.encode_command(OWN, 1, 1, kv.Put(b"w", b"")))
    assert own.check(SHOP, wire.QUERY, encode(kv.Get(b"r")))


@pytest.mark.parametrize(("prefix", "is_allowed"), [(b"r", True), (b"x", False)])
def test_range_checks_snapshots_and_reservations_need_read_role(prefix: bytes, is_allowed: bool) -> None:
    reader, permissions = Rights("u", [Role("read", b"r")]), Permissions(has_keys=True, is_sharded=False)
    span = (prefix, kv.prefix_end(prefix))

    for guard in (kv.CheckRange(1, 1, *span, 0, 0), kv.MarkRevision(1, 1, *span)):
        command = kv.encode_command(b"", 0, 0, kv.Batch((guard,)))
        reserve = kv.encode_query(Reserve(1, 0, 500, guard.footprint()))
        assert (permissions.check(reader, wire.COMMAND, command) is None) == is_allowed
        assert (permissions.check(reader, wire.RESERVE, reserve) is None) == is_allowed
