"""Commands and snapshots of instances keep their meaning. instances-*.json hold them; never change those."""

import json
from pathlib import Path

import msgspec
import pytest

from tests.support.instance_lab import Account, Lab, Notes

GOLDEN = json.loads(Path(__file__).with_name("instances-3.json").read_text(encoding="utf-8"))


def test_the_logged_commands_produce_the_same_snapshot():
    lab = Lab(Account, Notes)

    for command in GOLDEN["commands"]:
        lab.apply(msgspec.Raw(bytes.fromhex(command)))

    assert [piece.hex() for piece in lab.freeze()] == GOLDEN["snapshot"]


@pytest.mark.parametrize(("name", "balance"), [("snapshot", 5), ("deferred", 7)])
def test_a_snapshot_holds_rows_residents_and_deferred_commands(name, balance):
    lab = Lab(Account, Notes, pieces=map(bytes.fromhex, GOLDEN[name]))

    assert lab.instances.counts() == {"Account": 1, "Notes": 3}
    assert lab.query(b"ada", Account.total) == balance
    assert [lab.query(key, Notes.read, "t") for key in (b"a", b"c")] == ["a" * 40, "c" * 40]


def test_attribute_that_is_marked_as_absent_gets_its_initial_value():
    pieces = json.loads(Path(__file__).with_name("instances-absent-1.json").read_text(encoding="utf-8"))
    with_limit = type("Account", (Account,), {"__annotations__": {"limit": int}, "limit": 10})

    lab = Lab(with_limit, pieces=map(bytes.fromhex, pieces))

    assert lab.instances.tables["Account"].find(b"old")[0].values == {"balance": 1, "limit": 10}
