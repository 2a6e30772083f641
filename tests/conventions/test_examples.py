"""Run the examples about clients and ports, and check the last line that each prints."""

import asyncio
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import steady_time, variants

ROOT = Path(__file__).parents[2]
LAST = {
    "kv.py": "tour/report = a hundred",
    "replicated_class.py": "refused: ValueError: 1 of teapot short",
    "raft_node.py": "the next leader knows it: b'value' in a later term: True",
    "embedded.py": "starts so far: 2",
    "sync_client.py": "jobs: 100",
    "config_reload.py": "level: debug",
    "service_discovery.py": "live: []",
    "single_scheduler.py": "jobs: 3",
    "bank.py": "sum of all accounts: 1000",
    "offline_cart.py": "merged, the laptop: ['tea', 'eggs', 'bread', 'honey']",
    "typed_orders.py": "revenue: teapot 39.80",
    "directory.py": "after a move, York has 4 and Leeds 2",
    "outbox.py": "to bob, attempt 2: Your cup is on its way.",
    "levels.py": "one node's answer, perhaps old: hello again",
    "replicated_sql.py": "accounts: [['ada', 70], ['bob', 30]]",
    "secure_cluster.py": "after the renewal alice counts: 2",
    "sharded_accounts.py": "each deposit was counted once: True",
    "sharded_orders.py": "each order is there once: True",
    "sharded_sql.py": "sum of all shards: 21",
    "sharded_sql_engine.py": "sum of all shards: 21",
    "change_feed.py": "after the split: ('py', None)",
    "sql_engine.py": "accounts: [('ada', 70), ('bob', 30)]",
    "shop/shop.py": "ada has ordered: ['cake', 'tea']",
    "two_phase_commit.py": "committed",
    "watch_the_cluster.py": "still degraded",
}
LONG = LAST.keys() - {"kv.py", "replicated_class.py", "raft_node.py", "embedded.py", "sync_client.py"}


@variants.quick("embedded.py", "sync_client.py")
@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.long] * (name in LONG)) for name in LAST])
def test_example_runs_and_prints_its_result(name: str) -> None:
    path = ROOT / "examples" / name

    ended = subprocess.run([sys.executable, steady_time.__file__, path], capture_output=True, text=True, check=False)

    assert ended.returncode == 0, ended.stderr
    assert ended.stdout.splitlines()[-1] == LAST[name]


def test_raft_host_keeps_its_state_through_a_snapshot_a_new_member_and_a_restart(capsys) -> None:
    runpy.run_path(str(ROOT / "examples" / "raft_host.py"))

    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("d got a snapshot: one")
    assert lines[-4:] == ["voters after a restart: b c d", *(f"{name} has: one two three four" for name in "bcd")]


@pytest.mark.parametrize("transport", ["memory", "tcp", pytest.param("grpc", marks=pytest.mark.linux)])
def test_sloppy_quorums_hand_off_hints_and_merge_siblings(transport: str, capsys) -> None:
    asyncio.run(runpy.run_path(str(ROOT / "examples" / "sloppy_quorums.py"))["main"](transport))

    assert [line.partition(": ")[2] for line in capsys.readouterr().out.splitlines()[-3:]] == [
        "['tea']",
        "['tea, eggs', 'tea, milk']; hints left: 0",
        "['eggs, milk, tea']",
    ]
