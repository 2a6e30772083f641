"""Tracked entries and snapshots keep their meaning. tracking-3.json holds them in hexadecimal; never change it."""

import json
from pathlib import Path

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.coordination import Lease

GOLDEN = json.loads(Path(__file__).with_name("tracking-3.json").read_text(encoding="utf-8"))


def test_the_logged_commands_produce_the_same_snapshot():
    machine, payload = shard_machine(), bytes.fromhex(GOLDEN["commands"])

    machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, payload, count=13, stamp=10_000 << 16, format=3))

    assert [piece.hex() for piece in machine.freeze()] == GOLDEN["snapshot"]


def test_the_snapshot_holds_items_leases_and_history():
    machine = shard_machine()

    machine.restore(map(bytes.fromhex, GOLDEN["snapshot"]))

    store, tracked = machine.inner.store, machine.inner.tracked
    assert dict(store.items()) == {b"a": (b"1", 1), b"b": (b"2", 2, 2, 1, 5, 0), b"c": (b"3", 4, 3, 2, 0, 10_700)}
    assert list(tracked.leases.since(1)) == [Lease(5, 1000, 1300, b"ada")]
    assert [row[:3] for row in tracked.history.rows.since(0)] == [
        (3, 0, b"c"),
        (4, 0, b"c"),
        (5, 0, b"d"),
        (6, 0, b"d"),
    ]
