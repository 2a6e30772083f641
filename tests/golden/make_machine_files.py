"""Makes the golden directory of a PerReplica machine, with a checkpoint and entries behind it.

python -m tests.golden.make_machine_files tests/golden/machines-1.tar.xz
python -m tests.golden.make_machine_files tests/golden/machine-shards-1.tar.xz SHARDS
"""

import asyncio
import sys
import tarfile
import tempfile

import aegis_replication as aegis
from tests.golden.make_nodes import without_owner
from tests.support.own_machines import bank

DEPOSITS = 25


async def fill(path: str, shards: int | None = None) -> None:
    machine = aegis.PerReplica(bank.accounts)
    async with aegis.open(path, state_machine=machine, shards=shards, host="golden", snapshot_threshold=20) as db:
        for _ in range(DEPOSITS):
            await db.call(bank.Deposit("ada", 1), key="ada")
            await asyncio.sleep(0.05)  # snapshots are written between turns


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        asyncio.run(fill(made, *map(int, sys.argv[2:])))
        archive.add(made, ".", filter=without_owner)
