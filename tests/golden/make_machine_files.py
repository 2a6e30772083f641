"""Makes the golden directory of a PerReplica machine, with a checkpoint and entries behind it.

python -m tests.golden.make_machine_files tests/golden/machines-1.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile

import aegis_replication as aegis
from tests.golden.make_nodes import without_owner
from tests.support.own_machines import bank

DEPOSITS = 25


async def fill(path: str) -> None:
    async with aegis.open(path, state_machine=aegis.PerReplica(bank.accounts), snapshot_threshold=20) as db:
        for _ in range(DEPOSITS):
            await db.call(bank.Deposit("ada", 1))
            await asyncio.sleep(0.05)  # snapshots are written between turns


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        asyncio.run(fill(made))
        archive.add(made, ".", filter=without_owner)
