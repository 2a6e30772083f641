"""A merged shard keeps the enum numbers of both halves. instances-merged-16.json holds one; never change it."""

import json
from pathlib import Path

from tests.golden.make_merged_meanings import account
from tests.support.instance_lab import EffectLab

GOLDEN = json.loads(Path(__file__).with_name("instances-merged-16.json").read_text(encoding="utf-8"))
SNAPSHOT = [bytes.fromhex(piece) for piece in GOLDEN["snapshot"]]


def test_no_numbering_reads_a_shard_whose_halves_contradict_each_other():
    for members in ("free", "paid"), ("paid", "free"):
        table = EffectLab(account(*members), pieces=SNAPSHOT).instances.tables["Account"]

        assert table.meanings["Account.plans[*] (merged 1)"] == {"paid": "1"}
        assert "merged shards disagree" in table.conflict
