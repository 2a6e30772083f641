"""A command declares its footprint, limits, result and growth, and routing, locks and permissions follow from these."""

from typing import get_args

import msgspec
import pytest

from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._core.auth.permissions import _missing_role_for_keys
from aegis_replication._core.auth.rights import Rights
from aegis_replication._core.auth.rules import Role
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.transactions.commands import Commit, Prepare
from aegis_replication._core.transactions.intents import Intent, Intents
from aegis_replication._core.transactions.message_sets import AnyCommand
from aegis_replication._keys.footprints import locks_of
from aegis_replication.errors import InvalidCommand
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine.commands import Batch, CompareAndSet, Count, Delete, Put, Stats, decode_result
from aegis_replication.state_machine.index_commands import status_keys_of
from aegis_replication.state_machine.message import Footprint, Message, adds_data
from aegis_replication.state_machine.txn import ALWAYS, Remove, Txn, Write

DECLARED = {
    "result": bool,
    "footprint": lambda self: Footprint(read=(self.source,), written=(self.target,)),
    "validate": lambda self, limits: None,
}
LAYOUT = Layout(ShardMap("range", [Shard(2, b"", b"m"), Shard(3, b"m")]), {})


def define(namespace, base=Message):
    return msgspec.defstruct("Copy", ["source", "target"], bases=(base,), namespace=namespace, tag=99)


Copy = define(DECLARED)


@pytest.mark.parametrize("base", [Message, Put])
@pytest.mark.parametrize("missing", DECLARED)
def test_command_with_missing_declarations_raises_type_error(missing, base):
    with pytest.raises(TypeError, match=f"Copy .* must define: {missing}$"):
        define({name: value for name, value in DECLARED.items() if name != missing}, base)


def test_a_subclass_without_new_fields_inherits_the_declarations():
    class OwnPut(Put):
        pass

    assert OwnPut(b"k", b"").footprint() == Footprint(written=(b"k",))


def test_every_handled_command_is_a_message():
    assert all(issubclass(kind, Message) for kind in shard_machine().inner.handlers)


def test_a_result_is_decoded_as_declared():
    assert decode_result(Copy, b"\xc3") is True
    with pytest.raises(msgspec.ValidationError):
        decode_result(Copy, b"\x07")


def test_command_is_routed_to_shard_that_owns_its_keys():
    assert [LAYOUT.owner_of(each) for each in (Copy(b"a", b"b"), Copy(b"x", b"y"), Count(b"n"))] == [2, 3, 3]
    for unroutable in (Copy(b"a", b"x"), Count(b"a"), Stats()):
        with pytest.raises(InvalidCommand, match="keys of one shard"):
            LAYOUT.owner_of(unroutable)


def test_routing_rejects_non_operation_with_key_attribute():
    with pytest.raises(InvalidCommand, match="not a condition or an operation"):
        LAYOUT.ids_of_batch_item(msgspec.defstruct("Other", ["key"])(b"a"))


@pytest.mark.parametrize(
    ("held", "wanted", "is_blocked"),
    [
        (Put(b"a", b""), Copy(b"a", b"x"), True),
        (Copy(b"a", b"b"), Copy(b"x", b"a"), True),
        (Copy(b"a", b"b"), Copy(b"a", b"x"), False),
        (Count(b"a", b"c"), Copy(b"x", b"b"), True),
    ],
)
def test_locks_cover_all_keys_of_a_command(held, wanted, is_blocked):
    intents, prepare = Intents(), Prepare(b"id", Batch((held,)))

    intents.hold(Intent(prepare, 1, 0), locks_of(prepare))

    assert intents.may_block(wanted.footprint())
    assert (intents.holder(locks_of(wanted)) is not None) == is_blocked


def test_permissions_cover_all_keys_of_a_command():
    rights = Rights("shop", [Role("read", b"r"), Role("write", b"w")])

    lacking = [_missing_role_for_keys(rights, Copy(*keys)) for keys in ((b"r", b"w"), (b"x", b"w"), (b"w", b"r"))]

    assert lacking == ["", "read on 'x'", "write on 'r'"]


def test_a_command_that_needs_tracking_needs_at_least_entry_format_3():
    declared = [{}, {"needs_tracking": True}, {"needs_tracking": True, "format_lowest": 4}]

    assert [define(DECLARED | each).format_lowest for each in declared] == [1, 3, 4]


def test_a_command_with_parts_needs_the_highest_entry_format_among_them():
    newest = define(DECLARED | {"format_lowest": 4})(b"a", b"b")

    parts = [(), (Put(b"a", b""),), (Put(b"a", b""), newest)]

    assert [Prepare(b"id", Batch(each)).format_lowest for each in parts] == [1, 1, 4]


@pytest.mark.parametrize("base", [Message, Put, Delete])
def test_a_command_adds_data_unless_it_declares_otherwise(base):
    assert adds_data(define(DECLARED, base)(*[b"a"] * (2 + len(base.__struct_fields__))))
    assert define(DECLARED | {"adds_data": False}, base).adds_data is False


def test_only_commands_that_remove_renew_or_check_never_add_data():
    harmless = {kind.__name__ for kind in get_args(AnyCommand) if kind.adds_data is False}

    assert harmless == {
        *("Delete", "Take", "DeleteRange", "Touch", "CheckRange", "MarkRevision", "Priority", "Claim"),
        *("Renew", "Revoke", "Annul", "Compact", "LimitHistory", "Resolve", "Forget", "Decide"),
        *("Indexed", "FlagStatus", "RegisterIndex", "UnregisterIndex", "ClearMarks", "CheckMarks"),
        *("SealIndex", "SealWithMarks", "UnsealIndex", "CallInstance", "DeleteInstance"),
    }


JOB, LATER_JOB, JOB_ID = (b"queues/{mail}/" + each for each in (b"job/1", b"job/2", b"id/a"))
KEYLESS = define(DECLARED | {"footprint": lambda self: Footprint()})(b"", b"")


@pytest.mark.parametrize(
    ("operations", "expected"),
    [
        pytest.param([], False, id="nothing"),
        pytest.param([Delete(b"a"), CompareAndSet(b"b", None, b"old")], False, id="deletes"),
        pytest.param([Delete(b"a"), Put(b"b", b"")], True, id="put"),
        pytest.param([CompareAndSet(b"b", b"", expect_version=1)], True, id="swap"),
        pytest.param([Delete(JOB), Copy(b"a", b"b")], True, id="undeclared"),
        pytest.param([Delete(JOB), KEYLESS], True, id="undeclared without keys"),
        pytest.param([Put(status_keys_of(b"users/", b"email")[0], b"")], False, id="status of an index"),
        pytest.param([CompareAndSet(JOB, b"", expect_version=1)], False, id="renewed claim"),
        pytest.param([CompareAndSet(JOB, b"", expect_version=0)], True, id="new job"),
        pytest.param([Delete(JOB), Put(LATER_JOB, b""), Put(JOB_ID, b"")], False, id="moved job"),
        pytest.param([Delete(JOB), Put(LATER_JOB, b""), Put(JOB, b"")], True, id="doubled job"),
    ],
)
def test_a_batch_and_a_transaction_add_data_if_an_operation_does(operations, expected):
    batch = Batch(tuple(operations))

    assert [adds_data(each) for each in (batch, Prepare(b"id", batch), Commit(b"id", batch, (2,)))] == [expected] * 3


def test_a_txn_adds_data_if_it_writes_a_value():
    harmless = (Remove(ALWAYS, b"a", b"b"), Write(ALWAYS, b"a", None))

    assert not adds_data(Txn(harmless))
    assert adds_data(Txn((*harmless, Write(ALWAYS, b"a", b""))))
