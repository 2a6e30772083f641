"""Tests of when a node's resolver acts, and where it sends its steps."""

from random import Random
from types import SimpleNamespace

from msgspec.msgpack import encode

from aegis_replication._core.assembly.resolver import Resolver
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.transactions.commands import Prepare, Resolve, transaction_id
from aegis_replication.shard.reports import Settle
from aegis_replication.state_machine.commands import Batch, Put, encode_command
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab

SESSION = b"s" * 16
TRANSACTION = transaction_id(3, SESSION, 1)
STEP = encode(Resolve(((TRANSACTION, True),)))


def resolver_of_n1(leader, requests):
    """Return a resolver whose replica appends to `requests`, and whose catalog doesn't list the shard yet."""
    raft = SimpleNamespace(is_leader=leader == "n1", leader=leader, peer_infos={"n2": None})
    replica = SimpleNamespace(node="n1", group=SHARD, raft=raft, on_request=lambda event, _: requests.append(event))
    replicas, saved = {SHARD: replica}, SimpleNamespace(catalog=SimpleNamespace(placements={}))
    return Resolver(replica, replicas, replicas.get, saved, Random(0))


def test_follower_forwards_a_step_to_its_leader():
    resolver_of_n1("n2", []).on_message(SHARD, Settle(STEP, hops=2), effects := Effects())

    assert effects.messages == [("n2", SHARD, Settle(STEP, hops=1))]


def test_pending_step_is_not_proposed_again():
    resolver = resolver_of_n1("n1", requests := [])

    for _ in range(2):
        resolver.on_message(SHARD, Settle(STEP), Effects())

    assert len(requests) == 1


def test_abandoned_transaction_is_aborted_for_a_waiting_read():
    cluster = ShardedGroupLab(1, strategy="range", replication_factor=1)
    cluster.split(b"m")
    cluster.put(b"a", b"old")
    for sequence, command in enumerate((None, Prepare(TRANSACTION, Batch((Put(b"a", b"new"),))))):
        body = wire.GENERATION.pack(2) + encode_command(SESSION, sequence, sequence, command)
        assert cluster.ask_leader(wire.COMMAND, SHARD, body)[0] == wire.OK

    assert cluster.get(b"a") == b"old"
