"""The directories that the SQLite examples of 0.4.0 wrote open by the commands that those examples name."""

import tarfile
from pathlib import Path

import pytest

from aegis_replication import connect
from aegis_replication._tools.harness.processes import LocalProcesses
from tests.support.own_machines import bank
from tests.support.sql_example import Execute, sharded
from tests.support.waiting import HUNG_SECONDS

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
INSERT = Execute("insert into t select count(*) from t where day = '2024-02-29' returning day")
INSERTED = {"rows": [[25]], "rowcount": 1, "lastrowid": 26}
CASES = {
    "sql": (".", "--state-machine examples/replicated_sql.py:sql", INSERT, INSERTED),
    "tenants": (
        ".",
        "--shards 4 --state-machine examples/sharded_sql.py:tenants",
        sharded.ForTenant("ada", INSERT),
        INSERTED,
    ),
    "accounts": ("examples", "--state-machine sqlite_machine:accounts", bank.Deposit("ada", 1), 26),
}


@pytest.mark.parametrize("name", CASES)
async def test_node_continues_from_the_directory_of_a_released_example(name, tmp_path, monkeypatch):
    folder, options, command, result = CASES[name]
    with tarfile.open(ROOT / "tests" / "golden" / "sql-examples-0.4.0.tar.xz") as archive:
        archive.extractall(tmp_path, (each for each in archive if each.name.startswith(f"./{name}")), filter="data")
    monkeypatch.chdir(ROOT / folder)
    cluster = LocalProcesses(tmp_path, options=options.split(), count=1)
    node = cluster.nodes["n1"]
    node.directory, node.peers = tmp_path / name, {}

    node.start()
    try:
        cluster.wait_answering("n1")
        async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
            assert await db.call(command, key="ada") == result
    finally:
        node.kill()
