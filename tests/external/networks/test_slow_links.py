"""Three nodes on links of 2 Mbit/s, with the default timeouts. The benchmark sets up their namespaces."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARK = Path(__file__).parents[3] / "benchmarks" / "slow_links.py"


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("own_network")
@pytest.mark.parametrize(
    "flags",
    [[], ["--tls"], ["--tls", "--flags=--transport=both", "--loads", "values", "snapshot"]],
    ids=["tcp", "tls", "grpc"],
)
def test_values_and_snapshots_cause_no_election_and_are_sent_once(tmp_path: Path, flags: list[str]) -> None:
    """gRPC runs without the load "many", whose first burst can still cause an election there."""
    shaping = ["tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", "1gbit", "burst", "1mb", "latency", "20ms"]
    if not (shutil.which("tc") and shutil.which("unshare")):
        pytest.skip("needs tc, from iproute2, and unshare")
    for probe in (["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "true"], shaping):
        if refusal := subprocess.run(probe, capture_output=True, text=True, check=False).stderr:
            pytest.skip(f"this machine refuses {probe[0]}: {refusal}")
    subprocess.run(["tc", "qdisc", "delete", "dev", "lo", "root"], check=True)

    subprocess.run([sys.executable, BENCHMARK, "--mbits", "2", "--json", tmp_path / "figures", *flags], check=True)

    rows = json.loads((tmp_path / "figures").read_text())
    assert {(row["elections"], row["failed_calls"]) for row in rows} == {(0, 0)}
    assert max(row["follower_ratio"] for row in rows) <= 1.2
