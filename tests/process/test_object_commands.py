"""Objects on real processes, through the command line."""

import json

import pytest

from aegis_replication._tools.verify.plan import Fault
from aegis_replication._tools.verify.run import VerifyPlan, verify
from aegis_replication.cli import exit_codes
from aegis_replication.cli.main import main
from tests.support.waiting import start_all


@pytest.mark.usefixtures("small_segments")
def test_crdt_updates_on_a_minority_node_persist_and_propagate(cluster_of, capfd, tmp_path):
    def crdt(*words: str, code: int = exit_codes.OK) -> str:
        ended = main(["crdt", *words, "--endpoints", cluster.endpoints, "--timeout", "60"])
        out, err = capfd.readouterr()
        assert ended == code, err
        return out.strip()

    cluster, large = cluster_of(), "x" * 100_000
    start_all(cluster)
    cluster.nodes["n1"].kill()
    cluster.nodes["n2"].kill()
    assert crdt("inc", "visits", "5") == "5"
    for words in (
        "add cart tea",
        "add cart 7 --json",
        "remove cart tea",
        "set prices 4 --key tea --json",
        "set open true --type EWFlag",
        f"set motto {large}",
    ):
        crdt(*words.split())
    for words in ("add visits tea", "inc cart --type PNCounter", "set prices 4", "set open maybe", "add cart { --json"):
        crdt(*words.split(), code=exit_codes.USAGE)
    crdt("get", "nothing", code=exit_codes.NOT_FOUND)

    cluster.nodes["n3"].kill()
    cluster.start()
    assert crdt("inc", "visits", "-2", "--node", "n3", "--consistency", "all") == "3"

    values = [crdt("get", name, "--node", "n1", "--consistency", "all") for name in ("cart", "prices", "open", "motto")]
    assert values == ["[7]", '{"tea":4}', "true", large]
    assert len(json.loads(crdt("show", "-o", "json"))) == 5
    assert {row["value"] for row in json.loads(crdt("show", "visits", "-o", "json")) if not row["error"]} == {3}

    backup = str(tmp_path / "backup")
    assert main(["backup", backup, "--endpoints", cluster.endpoints, "--timeout", "60"]) == exit_codes.OK
    assert main(["restore", backup, "--data", f"{backup}.data", "--name", "r1", "--cluster", "new"]) == exit_codes.OK
    assert "0 keys, 0 instances, 5 objects, 0 leases, 0 users" in capfd.readouterr().err
    for command in ("export", "import"):
        assert json.loads(crdt(command, f"{backup}.objects", "-o", "json"))["objects"] == 5
        crdt(command, backup, code=exit_codes.USAGE)
    crdt("delete", "cart", "--consistency", "all")
    crdt("delete", "cart", code=exit_codes.NOT_FOUND)


@pytest.mark.long
@pytest.mark.usefixtures("all_nodes_copied")
async def test_crdts_converge_after_a_partition_and_a_kill_of_all_nodes(tmp_path):
    schedule = [Fault("partition", 0.5, 2.5, 0, 1, False, "isolated"), Fault("kill", 1.5, 0.2, 1, 2, False, "all")]
    plan = VerifyPlan(seconds=4.0, faults=("kill", "partition"), workload="crdt")

    report, _ = await verify(plan, tmp_path / "cluster", print, faults=schedule)

    assert report.is_good, report.why
    assert report.converged
