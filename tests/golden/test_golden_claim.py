"""A logged Claim keeps its meaning. claim-5.json holds commands and results in hexadecimal; never change it."""

import json
from pathlib import Path

import msgspec

from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.sessions import SessionMachine

GOLDEN = json.loads(Path(__file__).with_name("claim-5.json").read_text(encoding="utf-8"))


def test_the_logged_claims_take_the_same_jobs():
    """At 100 ms, the jobs are foreign, claimed, lapsed, new and delayed. Two claims follow their puts."""
    machine, payload = SessionMachine(KeyValueMachine()), bytes.fromhex(GOLDEN["commands"])

    results = machine.apply(make_entry(2, 1, 1, Kind.COMMANDS, payload, count=7, stamp=100 << 16, format=5))

    assert msgspec.msgpack.encode(results).hex() == GOLDEN["results"]
    assert [[job.value[13:] for job in each.jobs] for each in results[5:]] == [[b"foreign", b"lapsed"], [b"new"]]
