"""The encodings of entry format 3 keep their meaning. lift-3.json holds them in hexadecimal; never change it."""

import json
from pathlib import Path

from aegis_replication._core.consensus.configuration import Configuration, decode_configuration
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.commands import Get, encode_query

GOLDEN = json.loads(Path(__file__).with_name("lift-3.json").read_text(encoding="utf-8"))


def test_golden_configuration_decodes_with_needs_lift_flag():
    configuration = decode_configuration(bytes.fromhex(GOLDEN["configuration"]))

    assert configuration == Configuration(("n1",), format=3, needs_lift=True)


def test_logged_revision_lift_sets_the_next_version():
    entry = make_entry(2, 1, 1, Kind.COMMANDS, bytes.fromhex(GOLDEN["lift and put"]), count=2, format=3)

    assert shard_machine().apply(entry) == [None, 1_800_000_000_000_001]


def test_logged_counted_split_produces_golden_snapshot():
    machine = shard_machine()
    golden = json.loads(Path(__file__).with_name("counted-split-4.json").read_text(encoding="utf-8"))

    machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, bytes.fromhex(golden["put and split"]), count=2, format=4))

    assert [piece.hex() for piece in machine.freeze()] == golden["shard"]


def test_golden_split_snapshot_restores_the_child_shard():
    parent, child = shard_machine(), shard_machine()

    parent.restore(map(bytes.fromhex, GOLDEN["shard"]))
    split_off = parent.inner.split_off
    child.restore(split_off.first_snapshot())

    assert (split_off.at, split_off.entry_format, split_off.needs_lift) == (b"m", 3, True)
    assert child.query(encode_query(Get(b"z"))) == (b"right", 1_800_000_000_000_001)
