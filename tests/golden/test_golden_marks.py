"""The logged operations on indexes, and their snapshots, keep their meaning. Never change marks-8.json."""

import json
from pathlib import Path

import msgspec

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication.log import FORMAT_INDEXES, Kind, make_entry
from aegis_replication.state_machine.index_commands import Marks, ReadMarks

GOLDEN = json.loads(Path(__file__).with_name("marks-8.json").read_text(encoding="utf-8"))


def test_the_logged_operations_have_the_same_results_and_snapshot():
    """In a shard, the index `a` has been sealed and unsealed, `b` has a waiting write, and `c` is dropped."""
    machine, payload = shard_machine(), bytes.fromhex(GOLDEN["commands"])
    entry = make_entry(2, 1, 1, Kind.COMMANDS, payload, count=GOLDEN["count"], stamp=100 << 16, format=FORMAT_INDEXES)

    results = machine.apply(entry)

    assert msgspec.msgpack.encode(results).hex() == GOLDEN["results"]
    assert [piece.hex() for piece in machine.freeze()] == GOLDEN["snapshot"]


def test_the_golden_snapshot_restores_its_marks():
    machine = shard_machine()

    machine.restore(map(bytes.fromhex, GOLDEN["snapshot"]))

    marks = shard_state_of(machine).marks
    assert marks.read(ReadMarks(b"a/", b"n", 0, 2), 0) == Marks((b"a/3", b"a/2"), None, 7, 0, False)
    assert [*marks.unsealing] == [(b"b/", b"n")]
    assert marks.get(b"c/", b"n") is None
