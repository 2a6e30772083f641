"""A sharded cluster of real processes, run through the command line."""

import asyncio
import json
import time
from itertools import islice

from aegis_replication.cli import endings
from aegis_replication.cli.main import main
from aegis_replication.demo import check
from aegis_replication.demo.progress import PlainProgress
from aegis_replication.demo.records import unicode_records
from aegis_replication.demo.shard_check import NodeChanges
from aegis_replication.shard.catalog import Sharding

HUNG_SECONDS = 60.0


def test_keys_outlive_a_join_a_kill_and_a_decommission(cluster_of, tmp_path, capfd):
    def aegis(*words: str, code: int = endings.OK) -> str:
        ended = main([*words, "--endpoints", cluster.endpoints, "--timeout", str(HUNG_SECONDS)])
        out, err = capfd.readouterr()
        assert ended == code, err
        return out

    cluster = cluster_of(options=("--shards", "4"))
    cluster.start()
    lines = [{"key": f"k{number:03}", "value": str(number)} for number in range(100)]
    (tmp_path / "keys.jsonl").write_text("\n".join(map(json.dumps, lines)))
    aegis("import", str(tmp_path / "keys.jsonl"))
    aegis("backup", str(tmp_path / "backup"), code=endings.USAGE)
    aegis("node", "decommission", "n1", code=endings.CONFLICT)

    cluster.add("n4").start()
    cluster.wait_at_rest()
    joined = json.loads(aegis("shard", "map", "-o", "json"))
    cluster.nodes["n2"].kill()
    deadline = time.monotonic() + HUNG_SECONDS
    while "too few copies, 2 of 3" not in aegis("status", "-o", "json", code=endings.UNHEALTHY):
        assert time.monotonic() < deadline, "hung: status names no shard"
        time.sleep(0.3)
    cluster.nodes["n2"].start()
    cluster.wait_at_rest()
    aegis("node", "drain", "n1", "--within", str(HUNG_SECONDS))
    left = json.loads(aegis("node", "decommission", "n1", "--within", str(HUNG_SECONDS), "-o", "json"))
    cluster.forget("n1")

    assert [row["replicas"] for row in joined["nodes"]] == [3, 3, 3, 3]
    assert {row["node"]: row["replicas"] for row in left["nodes"]} == {"n2": 4, "n3": 4, "n4": 4}
    assert [json.loads(line) for line in aegis("export").splitlines()] == lines


def test_the_proof_holds_on_shards_while_a_node_joins_and_another_is_lost(cluster_of, monkeypatch):
    monkeypatch.setattr(check, "unicode_records", lambda: islice(unicode_records(), 2000))
    cluster = cluster_of(sharding=Sharding(shard_count=2))

    proof = asyncio.run(check.prove(cluster, PlainProgress(), NodeChanges(add=1, lose="n2")))

    report = proof.report()
    assert proof.holds, report
    assert (list(report["replicas_per_node"]), report["spread"]) == ([2, 2, 2], 0)
    assert report["moves"] >= 2
    assert report["bytes_moved_ratio"] > 0
