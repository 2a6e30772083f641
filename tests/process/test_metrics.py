"""Tests that a real cluster exports every documented metric, with correct values."""

import asyncio
import re
import urllib.request
from pathlib import Path

import pytest

from aegis_replication._client.client import connect
from aegis_replication._server.observability.memory_limit import MemoryLimit
from aegis_replication._server.observability.metrics import METRICS
from tests.support.waiting import group_of, start_all, until

pytest.importorskip("prometheus_client", reason="the extra http is not installed")

from prometheus_client.parser import text_string_to_metric_families as parse

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0
PAGE = Path(__file__).parents[2] / "docs" / "reference" / "metrics.md"


def scrape(node) -> str:
    with urllib.request.urlopen(f"http://{node.http_address}/metrics", timeout=HUNG_SECONDS) as answer:
        return answer.read().decode()


def samples_of(text: str) -> dict[tuple[str, ...], float]:
    """Return the values of a page by name and labels."""
    return {
        (each.name, *(value for _, value in sorted(each.labels.items()))): each.value
        for family in parse(text)
        for each in family.samples
    }


def scrape_at_rest(node) -> str:
    """Return the first page on which nothing lags, all peers are connected, and the node's timer has been due."""

    def look() -> str:
        samples = samples_of(text := scrape(node)).items()
        lags = [value for (name, *_), value in samples if name.endswith("_lag_entries")]
        signs = [
            value for (name, *_), value in samples if name in ("aegis_peer_connected", "aegis_loop_lag_seconds_count")
        ]
        return text if all(signs) and not any(lags) else ""

    return until(f"{node.node} is at rest", look)


async def test_cluster_exports_all_documented_metrics_with_correct_values(cluster_of):
    cluster = cluster_of(changed="calm", http=True)
    leader = await asyncio.to_thread(start_all, cluster)
    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
        for number in range(50):
            await database.put(f"nobody-may-see/{number}", b"nobody-may-see")
        await database.queue("mail", str).put("nobody-may-see")
        await asyncio.to_thread(cluster.wait_caught_up)
    for node in cluster.nodes.values():  # the port counts its own answers: from the second one on there is something
        await asyncio.to_thread(scrape, node)

    texts = {name: await asyncio.to_thread(scrape_at_rest, node) for name, node in cluster.nodes.items()}
    samples = {name: samples_of(text) for name, text in texts.items()}

    listed = set(re.findall(r"^\| `(\w+)` \| (?:gauge|counter|histogram)", PAGE.read_text(), re.MULTILINE))
    served = {name for text in texts.values() for name in re.findall(r"^# TYPE (\w+) ", text, re.MULTILINE)}
    absent = (
        "aegis_shard_",
        "aegis_tls_",
        "aegis_object",
        "aegis_engine_",
        "aegis_state_kept",
        *(() if MemoryLimit().read() else ("aegis_memory_",)),
    )
    assert served == {name for name in listed if not name.startswith(absent)}
    assert {each.name for each in METRICS} < listed
    assert not any("nobody-may-see" in text for text in texts.values())

    group = group_of(cluster, leader)
    followers = sorted(set(cluster.nodes) - {leader})
    assert [name for name, each in samples.items() if each["aegis_raft_is_leader", "1"]] == [leader]
    for name, each in samples.items():
        assert each["aegis_node_ready",] == each["aegis_raft_has_leader", "1"] == each["aegis_raft_is_voter", "1"] == 1
        assert each["aegis_raft_term", "1"] == group["term"]
        assert each["aegis_raft_applied_index", "1"] >= 50
        assert each["aegis_raft_apply_lag_entries", "1"] == 0
        assert each["aegis_loop_lag_seconds_count",] > 0
        assert each["aegis_loop_turns_total",] > 0  # a follower that lags takes many entries in one turn
        assert each["aegis_wal_fsync_duration_seconds_count",] > 0
        assert each["aegis_wal_bytes_total",] > 50 * len("nobody-may-see")
        assert 0 < each["aegis_disk_free_bytes",] < each["aegis_disk_size_bytes",]
        assert {peer: each["aegis_peer_connected", peer] for peer in cluster.nodes if peer != name} == dict.fromkeys(
            set(cluster.nodes) - {name}, 1
        )
    assert samples[leader]["aegis_loop_turns_total",] > 50
    assert samples[leader]["aegis_raft_proposals_total", "1"] >= 50
    assert samples[leader]["aegis_raft_proposal_duration_seconds_count", "1"] >= 50
    assert samples[leader]["aegis_door_requests_total", "clients"] >= 50
    assert [samples[leader]["aegis_raft_peer_match_lag_entries", "1", peer] for peer in followers] == [0, 0]
    assert all(samples[name]["aegis_raft_proposals_total", "1"] == 0 for name in followers)
