"""The stored names of a record's fields keep their meaning. instances-fields-1.json holds them; never change it."""

import json
from dataclasses import make_dataclass
from pathlib import Path

import msgspec

from tests.golden.make_fields import Club, Member
from tests.support.instance_lab import EffectLab

GOLDEN = json.loads(Path(__file__).with_name("instances-fields-1.json").read_text(encoding="utf-8"))
SNAPSHOT = [bytes.fromhex(piece) for piece in GOLDEN["snapshot"]]


def test_an_effect_records_the_names_of_fields_without_the_class():
    lab = EffectLab()

    lab.apply(msgspec.Raw(bytes.fromhex(GOLDEN["effect"])))

    assert lab.instances.tables["Club"].meanings["Club.members[*] (fields)"] == {"name": "", "plan": ""}
    assert lab.freeze() == SNAPSHOT


def test_the_same_class_reads_every_stored_field():
    lab = EffectLab(Club, pieces=SNAPSHOT)

    assert lab.decoded("Club", b"chess")["members"] == [Member("ada", "paid")]
    assert list(lab.instances.tables["Club"].unclaimed()) == []


def test_a_node_names_the_stored_field_that_its_class_lacks():
    without_plan = make_dataclass("Member", [("name", str)])
    older = type("Club", (Club,), {"__annotations__": {"members": list[without_plan]}, "members": []})

    lab = EffectLab(older, pieces=SNAPSHOT)

    assert list(lab.instances.tables["Club"].unclaimed()) == ["Club.members[*].plan"]
