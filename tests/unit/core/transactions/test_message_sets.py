"""The declared sets of commands and queries match the handler tables of the machines."""

from typing import get_args

import msgspec
import pytest

from aegis_replication._core.auth.permissions import Permissions
from aegis_replication._core.auth.rights import Rights
from aegis_replication._core.auth.rules import Role
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.keys.shards.merge_machine import Decline, Freeze, Stage, TakeOver
from aegis_replication._core.protocol import wire
from aegis_replication._core.sharding.shard_machine import CountedSplit, Outdated, Release, Split
from aegis_replication._core.transactions.commands import IGNORING_LOCKS, Defer, Prepare, transaction_id
from aegis_replication._core.transactions.intents import Intent, Intents
from aegis_replication._core.transactions.lock_waits import LockWaits
from aegis_replication._core.transactions.message_sets import AnyCommand, AnyQuery
from aegis_replication._keys.footprints import locks_of
from aegis_replication._keys.instances.messages import Effect, EffectPart
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import InvalidCommand
from aegis_replication.state_machine.commands import Batch, Get, GetMany, Lift, Put, encode_command, encode_query
from aegis_replication.state_machine.coordination import AsOf, Tick, Track
from aegis_replication.state_machine.references import RowTotals
from aegis_replication.state_machine.txn import Txn, Write
from tests.support import variants

LEADER_ONLY = [
    Lift(1),
    Track(1),
    Tick(1, 1),
    Defer(b"k"),
    Split("range", b"m"),
    CountedSplit("range", b"m", RowTotals(0, 0)),
    Release(),
    Outdated(),
    Freeze(),
    Decline(1, ""),
    Stage(0, b""),
    Effect("Account", b"k", 0, 2, 1, 0, b"\xc0"),
    EffectPart(0, b"", True),
    TakeOver(3, 3, b"m", is_left=False),
]
COMMANDS = {*KeyValueMachine().handlers, *shard_machine().inner.handlers}
QUERIES = {Get, *shard_machine().inner._queries}  # Get is answered without the table


def test_every_handled_command_is_a_client_command_or_leader_only():
    assert COMMANDS - {*map(type, LEADER_ONLY)} == {*get_args(AnyCommand)}


def test_every_handled_query_is_a_client_query():
    assert {*get_args(AnyQuery)} == QUERIES


def test_no_two_messages_share_a_tag():
    tags = [kind.__struct_config__.tag for kind in COMMANDS | QUERIES] + [IGNORING_LOCKS[1]]

    assert sorted(tags) == sorted(set(tags))


@variants.quick("Defer", "Freeze")
@pytest.mark.parametrize("command", LEADER_ONLY, ids=lambda command: type(command).__name__)
def test_a_leader_only_command_is_denied_to_writers_and_invalid_from_admins(command):
    body, writer = encode_command(b"", 0, 0, command), Rights("shop", [Role("write", b"")])

    assert Permissions(has_keys=True, is_sharded=False).check(writer, wire.COMMAND, body).status == wire.DENIED
    with pytest.raises(InvalidCommand, match=r"only a (shard's )?leader"):
        shard_machine().check(body)


def test_a_tracking_query_can_wait_for_a_lock():
    waits = LockWaits(Intents())

    assert waits.queue_read((1, 1), encode_query(AsOf(1, 1, GetMany((b"k",)))), lease_ms=0.0)
    assert waits.waiters[0].locks.read == {b"k"}


def test_a_shard_rejects_a_txn_without_waiting_for_locks():
    machine, prepare = shard_machine().inner, Prepare(transaction_id(3, bytes(16), 1), Batch((Put(b"k", b""),)))
    machine.intents.hold(Intent(prepare, 1, 0), locks_of(prepare))

    assert machine.query(msgspec.msgpack.encode(Txn((Write(0, b"k", b""),)))).status == wire.INVALID
