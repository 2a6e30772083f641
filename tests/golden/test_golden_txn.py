"""A logged Txn keeps its meaning. txn-3.json holds an entry's commands and results in hexadecimal; never change it."""

import json
from pathlib import Path

import msgspec

from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.sessions import SessionMachine

GOLDEN = json.loads(Path(__file__).with_name("txn-3.json").read_text(encoding="utf-8"))


def test_the_logged_commands_produce_the_same_results_and_items():
    machine, payload = SessionMachine(KeyValueMachine()), bytes.fromhex(GOLDEN["commands"])

    results = machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, payload, count=3, stamp=1 << 16, format=3))

    assert msgspec.msgpack.encode(results).hex() == GOLDEN["results"]
    assert dict(machine.inner.store.items()) == {b"a": (b"1", 3, 2, 2, 0, 0)}
