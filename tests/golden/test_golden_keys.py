"""Rewrites, writes of ended keys and seals with marks keep their meaning. Never change keys-9.json."""

import json
from pathlib import Path

import msgspec

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication.log import FORMAT_EFFECTS, Kind, make_entry
from aegis_replication.state_machine.index_commands import has_seal, status_keys_of

GOLDEN = json.loads(Path(__file__).with_name("keys-9.json").read_text(encoding="utf-8"))


def test_the_logged_operations_have_the_same_results_and_snapshot():
    """The second entry comes when most ttls of the first have ended, and before any Tick."""
    machine = shard_machine()
    for each in GOLDEN["entries"]:
        payload, stamp = bytes.fromhex(each["commands"]), each["ms"] << 16
        entry = make_entry(2, 1, 1, Kind.COMMANDS, payload, count=each["count"], stamp=stamp, format=FORMAT_EFFECTS)

        assert msgspec.msgpack.encode(machine.apply(entry)).hex() == each["results"]
    assert [piece.hex() for piece in machine.freeze()] == GOLDEN["snapshot"]


def test_the_golden_snapshot_restores_its_expiries_and_its_seal():
    machine = shard_machine()

    machine.restore(map(bytes.fromhex, GOLDEN["snapshot"]))

    state = shard_state_of(machine)
    assert [state.store.get(key)[4:] for key in (b"leased", b"live", b"new")] == [(1, 0), (0, 600), (0, 9_200)]
    assert list(state.tracked.due_keys(200)) == [b"untouched"]
    index = state.marks.get(b"a/", b"n")
    assert (index.is_sealed, [*index.marked.numbers]) == (True, [b"a/1"])
    assert [has_seal(state.store.get(key)[0]) for key in status_keys_of(b"a/", b"n")[:2]] == [False, True]
