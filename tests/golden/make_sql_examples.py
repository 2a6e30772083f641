"""Makes a directory of each SQLite example of a release, with a snapshot and later entries.

PYTHONPATH=RELEASE/src:RELEASE/examples python -m tests.golden.make_sql_examples tests/golden/sql-examples-0.4.0.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path

from replicated_sql import Execute, sql
from sharded_sql import ForTenant, tenants
from sqlite_machine import Deposit, accounts

import aegis_replication as aegis
from tests.golden.make_nodes import without_owner

CREATE, INSERT = Execute("create table t (day)"), Execute("insert into t values (date('2024-02-28', '+1 day'))")


async def fill(root: Path) -> None:
    for factory, shards, commands in (
        (sql, None, [CREATE] + [INSERT] * 25),
        (tenants, 4, [CREATE] + [ForTenant("ada", INSERT)] * 25),
        (accounts, None, [Deposit("ada", 1)] * 25),
    ):
        options = {"shards": shards, "host": "golden", "snapshot_threshold": 20}
        async with aegis.open(root / factory.__name__, state_machine=aegis.PerReplica(factory), **options) as db:
            for command in commands:
                await db.call(command, key="ada")
                await asyncio.sleep(0.05)  # snapshots are written between turns


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        asyncio.run(fill(Path(made)))
        archive.add(made, ".", filter=without_owner)
