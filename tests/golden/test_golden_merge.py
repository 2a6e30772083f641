"""The commands and the state of a merge keep their meaning. merge-6.json holds them in hexadecimal; never change it."""

import json
from pathlib import Path

from aegis_replication._core.sharding.catalog_machine import catalog_machine, catalog_of, shard_machine
from aegis_replication.log import Kind, make_entry
from aegis_replication.shard.catalog import MergeOrder

GOLDEN = json.loads(Path(__file__).with_name("merge-6.json").read_text(encoding="utf-8"))


def restored(machine, name):
    machine.restore(map(bytes.fromhex, GOLDEN[name]))
    return machine


def applied(machine, name):
    for payload in map(bytes.fromhex, GOLDEN[name]):
        machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, payload, count=1, stamp=1 << 16, format=6))
    return [piece.hex() for piece in machine.freeze()]


def test_the_logs_of_a_donor_and_its_receiver_yield_the_stored_snapshots():
    assert applied(shard_machine(), "donor log") == GOLDEN["frozen"]
    assert applied(shard_machine(), "receiver log") == GOLDEN["staged"]
    assert applied(restored(shard_machine(), "staged"), "takeover") == GOLDEN["merged"]


def test_the_stored_snapshots_hold_the_progress_and_the_keys_of_both_shards():
    frozen, merged = (restored(shard_machine(), name).inner for name in ("frozen", "merged"))

    assert (frozen.merges.is_frozen, frozen.merges.declined) == (True, (4, "large"))
    assert (list(merged.store.keys()), list(merged.tracked.keys_of_lease(7))) == ([b"a", b"z"], [b"z"])


def test_the_stored_catalog_has_its_order_and_its_heirs():
    catalog = catalog_of(restored(catalog_machine(), "catalog"))

    assert (catalog.placements[4].merge, catalog.heirs, catalog.merges) == (MergeOrder(9, 2), {3: 2}, 1)
