"""A sharded cluster of real processes, run through the command line."""

import asyncio
import json
import time
from itertools import islice

import pytest

from aegis_replication import connect
from aegis_replication._tools.demo import check
from aegis_replication._tools.demo.progress import Progress
from aegis_replication._tools.demo.records import unicode_records
from aegis_replication._tools.demo.shard_check import NodeChanges
from aegis_replication.cli import exit_codes
from aegis_replication.cli.main import main
from aegis_replication.shard.catalog import Sharding

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0


def test_keys_outlive_a_join_a_kill_and_a_decommission(cluster_of, tmp_path, capfd):
    def aegis(*words: str, code: int = exit_codes.OK) -> str:
        ended = main([*words, "--endpoints", cluster.endpoints, "--timeout", str(HUNG_SECONDS)])
        out, err = capfd.readouterr()
        assert ended == code, err
        return out

    cluster = cluster_of(options=("--shards", "4"))
    cluster.start()
    lines = [{"key": f"k{number:03}", "value": str(number)} for number in range(100)]
    (tmp_path / "keys.jsonl").write_text("\n".join(map(json.dumps, lines)))
    aegis("import", str(tmp_path / "keys.jsonl"))
    aegis("backup", str(tmp_path / "backup"))
    aegis("node", "decommission", "n1", code=exit_codes.CONFLICT)

    cluster.add("n4").start()
    cluster.wait_at_rest()
    joined = json.loads(aegis("shard", "map", "-o", "json"))
    cluster.nodes["n2"].kill()
    deadline = time.monotonic() + HUNG_SECONDS
    while "under-replicated, 2 of 3" not in aegis("status", "-o", "json", code=exit_codes.UNHEALTHY):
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


@pytest.mark.long
def test_sharded_demo_check_passes_while_a_node_joins_and_another_is_lost(cluster_of, monkeypatch):
    monkeypatch.setattr(check, "unicode_records", lambda: islice(unicode_records(), 2000))
    cluster = cluster_of(sharding=Sharding(shard_count=2, adaptive=False))  # or a busy shard may split once n4 is up

    proof = asyncio.run(check.run_check(cluster, Progress(), NodeChanges(add=1, lose="n2")))

    report = proof.report()
    assert proof.holds, report
    assert (list(report["replicas_per_node"]), report["spread"]) == ([2, 2, 2], 0)
    assert report["moves"] >= 2
    assert report["bytes_moved_ratio"] > 0


@pytest.mark.long
def test_keys_survive_migration_to_shards_and_restore_on_other_nodes(cluster_of, tmp_path, capfd):
    def aegis(*words: object, at=None) -> str:
        where = ["--endpoints", at.endpoints, "--timeout", str(HUNG_SECONDS)] if at else []
        ended = main([*map(str, words), *where])
        out, err = capfd.readouterr()
        assert ended == exit_codes.OK, err
        return out

    async def put_and_scan(cluster, new):
        async with connect(cluster.endpoints, timeout=HUNG_SECONDS) as db:
            await asyncio.gather(*(db.put(key, value) for key, value in new.items()))
            return {item.key: item.value async for item in db.scan()}

    items = {bytes([number]): bytes([number]) * 2 for number in range(256)}
    items |= {b"empty": b"", b"{tag} \r\n": "\ufeff\u2028".encode(), b"large": bytes(2**20), b"k" * 1024: b"null"}
    old, sharded, restored = cluster_of(count=1), cluster_of(count=1, options=("--shards", "4")), cluster_of(count=2)
    old.start()
    sharded.start()
    asyncio.run(put_and_scan(old, items))

    aegis("export", tmp_path / "all.jsonl", at=old)
    aegis("import", tmp_path / "all.jsonl", at=sharded)
    aegis("backup", file := tmp_path / "backup", at=sharded)
    for name, node in restored.nodes.items():
        whose = ("--data", node.directory, "--name", name, "--cluster", "tests", "--same-cluster")
        aegis("snapshot", "restore", file, *whose, "--nodes", "n1,n2")
    restored.start()

    assert json.loads(aegis("snapshot", "inspect", file, "-o", "json"))["keys"] == len(items)
    assert asyncio.run(put_and_scan(restored, {})) == items


@pytest.mark.long
@pytest.mark.usefixtures("all_nodes_copied")
@pytest.mark.parametrize(
    ("words", "figure"),
    [
        ("shards --groups 2 --local 1 --idle --seconds 0.1 --warmup-seconds 0", "cpu_percent"),
        ("failover --shards 2 --rounds 1 --clients 1", "median_s"),
    ],
)
def test_benchmarks_run_on_shards(tmp_path, capfd, words, figure):
    ended = main(["bench", *words.split(), "--data", str(tmp_path), "-o", "json"])

    out, err = capfd.readouterr()
    assert ended == exit_codes.OK, err
    assert json.loads(out)[figure] >= 0


@pytest.mark.long
def test_manual_range_split_survives_a_kill(cluster_of, capfd):
    def aegis(*words: str, code: int = exit_codes.OK) -> str:
        ended = main([*words, "--endpoints", cluster.endpoints, "--timeout", str(HUNG_SECONDS)])
        out, err = capfd.readouterr()
        assert ended == code, err
        return err if code else out

    cluster = cluster_of(options=("--strategy", "range"))
    cluster.start()
    for key in "abz":
        aegis("kv", "put", key, "1")

    aegis("shard", "split", "2", "--at", "m")
    aegis("shard", "split", "2")
    assert "outside the range" in aegis("shard", "split", "2", "--at", "x", code=exit_codes.USAGE)
    assert "no midpoint" in aegis("shard", "split", "3", code=exit_codes.CONFLICT)
    aegis("shard", "policy", "--split-bytes", "1MiB")
    cluster.kill_all()
    cluster.start()

    shown = json.loads(aegis("shard", "map", "-o", "json"))
    assert ([row["start"] for row in shown["shards"]], shown["sharding"]["split_bytes"]) == (["", "m", "b"], 2**20)
    header, *rows = aegis("shard", "map").splitlines()[:4]
    assert [row[header.index("from key") :].split()[0] for row in rows] == ["-", "b", "m"]
    assert [json.loads(line)["key"] for line in aegis("export").splitlines()] == [*"abz"]
