"""The budget of the hot path: function calls, turns and packets, as `make cost` counts them."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]

# Calls, turns and packets. Lower a number after an optimization; raise one only with a reason in the commit message.
BUDGET = {
    "1 write": (846, 4, 6),
    "1 read": (344, 3, 4),
    "64 writes": (7858, 4, 132),
    "64 reads": (4695, 3, 130),
    "sets write": (6364, 1, 2),
    "sets read": (2267, 1, 2),
    "factory": (328, 1, 2),
}
CALLS_ABOVE_MAX = 0.03
CALLS_BELOW_MAX = 0.10  # a budget with more slack would hide the next regression


def measure(hash_seed: int) -> dict[str, Any]:
    """Return the counts by workload. The tool replaces the clocks, so it needs a process of its own."""
    command = [sys.executable, str(ROOT / "tools" / "cost.py"), "--json"]
    environment = os.environ | {"PYTHONHASHSEED": str(hash_seed)}
    return json.loads(subprocess.check_output(command, env=environment, timeout=240))


@pytest.fixture(scope="module")
def costs() -> dict[str, Any]:
    return measure(hash_seed=1)


@pytest.mark.parametrize("workload", BUDGET)
def test_requests_stay_within_call_and_packet_budget(costs: dict[str, Any], workload: str) -> None:
    calls, turns, packets = BUDGET[workload]

    cost = costs[workload]

    assert (cost["turns"], cost["packets"]) == (turns, packets)
    assert cost["calls"] <= calls * (1 + CALLS_ABOVE_MAX), "diff `tools/cost.py --functions` before and after"
    assert cost["calls"] >= calls * (1 - CALLS_BELOW_MAX), "the hot path is cheaper now: lower BUDGET"


@pytest.mark.long
def test_counts_are_identical_in_another_process(costs: dict[str, Any]) -> None:
    assert measure(hash_seed=2) == costs
