"""Tests of cross-shard transactions on real processes: a client killed between the phases, and killed nodes."""

import json
import signal
import subprocess
import sys

import pytest

from aegis_replication import sync
from aegis_replication._tools.verify.plan import Fault
from aegis_replication._tools.verify.run import VerifyPlan, verify
from aegis_replication.cli.main import main
from aegis_replication.shard.catalog import Sharding

# Dies instead of sending its Commit. Its timeout is the longest, so that the lock outlasts a slow machine.
DYING_CLIENT = """
import functools, os, signal, sys
from aegis_replication import sync
from aegis_replication._client.transactions import commits
from aegis_replication._client.rpc import writer
commits.Coordinator = functools.partial(commits.Coordinator, abort_after_ms=16_000)
writer.ReservedSequence.write = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
sync.connect(sys.argv[1], timeout=60).batch().delete_prefix("account/").commit()
"""


@pytest.mark.usefixtures("small_segments")
def test_tx_commands_show_and_resolve_a_killed_clients_transaction(cluster_of, capsys):
    def tx(*words):
        code = main(["tx", *words, "--endpoints", cluster.endpoints, "--timeout", "60", "-o", "json"])
        return code, json.loads(capsys.readouterr().out or "null")

    cluster = cluster_of(count=1, sharding=Sharding(shard_count=2, replication_factor=1))
    cluster.start()
    address = f"aegis://{cluster.endpoints}"
    with sync.connect(address, timeout=60) as db:
        db.transact(lambda work: [work.put(f"account/{number}", "100") for number in range(10)])
    assert subprocess.call([sys.executable, "-c", DYING_CLIENT, address]) == -signal.SIGKILL

    [left] = [row["id"] for row in tx("list")[1] if row["state"] == "prepared"]

    assert tx("show", left)[1]["keys"] == ["account/..."]
    assert tx("resolve", left) == (0, {"id": left, "outcome": "aborted"})
    assert [tx("show", left)[0], tx("resolve", left)[0], tx("show", "nonsense")[0]] == [4, 4, 2]
    with sync.connect(address, timeout=60) as db:
        assert db.count() == 10


@pytest.mark.long
@pytest.mark.usefixtures("all_nodes_copied")
async def test_no_money_is_lost_between_shards_when_all_nodes_are_killed(tmp_path):
    plan = VerifyPlan(seconds=1.5, faults=("kill",), workload="bank", keys=10, shards=3)

    report, _ = await verify(plan, tmp_path / "cluster", print, faults=[Fault("kill", 1.0, 0.1, 0, 1, False, "all")])

    assert report.is_good, report.why
    assert report.audits
