"""The commands and the state of a merge keep their meaning. Never change merge-N.json, which has entry format N."""

import json
from pathlib import Path

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding.catalog_machine import catalog_machine, catalog_of
from aegis_replication.log import Kind, make_entry
from aegis_replication.shard.catalog import MergeOrder

GOLDEN = {n: json.loads(Path(__file__).with_name(f"merge-{n}.json").read_text(encoding="utf-8")) for n in (6, 7)}


def restored(machine, name, format=6):
    machine.restore(map(bytes.fromhex, GOLDEN[format][name]))
    return machine


def applied(machine, name, format):
    for payload in map(bytes.fromhex, GOLDEN[format][name]):
        machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, payload, count=1, stamp=1 << 16, format=format))
    return [piece.hex() for piece in machine.freeze()]


@pytest.mark.parametrize("format", GOLDEN)
def test_the_logs_of_a_donor_and_its_receiver_yield_the_stored_snapshots(format):
    assert applied(shard_machine(), "donor log", format) == GOLDEN[format]["frozen"]
    assert applied(shard_machine(), "receiver log", format) == GOLDEN[format]["staged"]
    assert applied(restored(shard_machine(), "staged", format), "takeover", format) == GOLDEN[format]["merged"]


def test_the_stored_snapshot_of_format_7_holds_ties_parts_and_the_mark_of_a_lease():
    tracked = restored(shard_machine(), "merged", 7).inner.tracked
    history = tracked.history

    assert [row[:3:2] for row in history.rows.since(0)] == [(2, b"a"), (3, b"b"), (3, b"z"), (4, b"y"), (5, b"b")]
    assert [(part.floor, part.last) for part in history.ancestry.parts] == [(0, 3), (2, 4)]
    assert (history.allowance_rows, [lease.ttl_ms for lease in tracked.leases.snapshot()]) == (8, [5000, 0])


def test_the_stored_snapshots_hold_the_progress_and_the_keys_of_both_shards():
    frozen, merged = (restored(shard_machine(), name).inner for name in ("frozen", "merged"))

    assert (frozen.merges.is_frozen, frozen.merges.declined) == (True, (4, "large"))
    assert (list(merged.store.keys()), list(merged.tracked.keys_of_lease(7))) == ([b"a", b"z"], [b"z"])


def test_the_stored_catalog_has_its_order_and_its_heirs():
    catalog = catalog_of(restored(catalog_machine(), "catalog"))

    assert (catalog.placements[4].merge, catalog.heirs, catalog.merges) == (MergeOrder(9, 2), {3: 2}, 1)
