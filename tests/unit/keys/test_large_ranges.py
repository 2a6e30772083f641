"""Reads that return no values still limit the bytes that they load, because the disk store reads whole items."""

from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest

from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.reads import Reads
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._keys.indexes.lookups import GetIfUnchanged, Join, get_if_unchanged
from aegis_replication._keys.instances.messages import ListInstances
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._keys.reading import check_range, summarize_range
from aegis_replication.simulation.store_engine import SimulatedEngine
from aegis_replication.state_machine.base import STEP_KEYS, finish
from aegis_replication.state_machine.commands import (
    CheckRange,
    Count,
    Keys,
    Range,
    Summarize,
    Summary,
    Swap,
    encode_query,
)
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.table_space import TableSpace
from tests.support import variants
from tests.support.disk_extra import import_or_skip
from tests.support.instance_lab import Account, Lab

KEYS = [b"%02d" % number for number in range(20)]


@pytest.fixture
def machine():
    """Return a machine in which KEYS have a mebibyte each, and ascending versions."""
    machine, value = KeyValueMachine(), bytes(2**20)
    for version, key in enumerate(KEYS, 1):
        machine.store.put(key, (value, version))
    return machine


def test_summary_ends_after_16_mebibytes(machine):
    assert summarize_range(machine.store, Summarize()) == Summary(16, 16, b"16")
    assert summarize_range(machine.store, Summarize(b"16")) == Summary(4, 20, None)


def test_page_of_keys_ends_after_16_mebibytes_of_values(machine):
    assert machine.query(encode_query(Keys())) == (KEYS[:16], b"15\0")


def test_range_check_takes_a_whole_step_for_4_mebibytes(machine):
    costs = list(check_range(machine.store, CheckRange(0, 0, b"", None, 20, 20)))

    assert [cost // STEP_KEYS for cost in costs] == [1] * 5


@pytest.mark.parametrize(("count", "newest"), [(20, 20), (20, 19), (16, 20), (19, 20), (21, 20)])
def test_range_check_covers_the_keys_of_all_its_steps(machine, count, newest):
    result = finish(check_range(machine.store, CheckRange(0, 0, b"", None, count, newest)))

    assert result == Swap(count == newest == 20, 0)


def test_range_that_has_grown_beyond_the_byte_limit_is_not_unchanged(machine):
    assert get_if_unchanged(machine.store, 20, None, GetIfUnchanged((), (b"", None), 16, 16, False)) is None


def replies_in_one_turn(machine, store, query):
    reads, effects = Reads(Mock(), machine, ReplicaLimits(), store), Effects()
    reads.ready.append((0, [((1, number), encode_query(query)) for number in range(5)]))
    reads.serve(0, effects)
    return len(effects.replies)


def test_concurrent_summaries_share_a_turn_on_the_memory_store(machine):
    assert replies_in_one_turn(machine, None, Summarize()) == 5


@variants.quick("1-5-summary")
@pytest.mark.parametrize("query", [Summarize(), Keys()], ids=["summary", "keys"])
@pytest.mark.parametrize(("value_bytes", "replies"), [(1, 5), (2**18, 4)])
def test_concurrent_reads_of_the_disk_store_share_a_turn_up_to_16_mebibytes(tmp_path, query, value_bytes, replies):
    with closing(import_or_skip("rocks").RocksEngine(str(tmp_path))) as engine:
        store = DiskStore(TableSpace(engine, Random(0)), 1)
        machine = KeyValueMachine(store=store)
        for key in KEYS:
            store.put(key, (bytes(value_bytes), 1))

        assert replies_in_one_turn(machine, store, query) == replies


@pytest.mark.parametrize(
    "query",
    [Count(b"a", b"b"), ListInstances("Account"), Join(b"status", b"a", Range(b"i", b"j"), checked=1)],
    ids=["count", "instances", "join"],
)
def test_reads_of_the_disk_store_are_charged_for_the_values_that_they_omit(query, monkeypatch):
    monkeypatch.setattr("aegis_replication._core.replica.reads._TURN_BYTES", 1024)
    store = DiskStore(TableSpace(SimulatedEngine(), Random(0)), 1)
    lab = Lab(Account, store=store)
    lab.call(b"a", Account.deposit)
    store.put(b"i", (b"p", 1))
    for each in store.with_siblings():
        each.put(b"a", (bytes(2**16), 1))

    assert replies_in_one_turn(lab.machine, store, query) == 1
