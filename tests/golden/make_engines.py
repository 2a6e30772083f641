"""Makes the golden files of storage engines: a directory of each kind, with entries behind a snapshot, and a backup.

python -m tests.golden.make_engines tests/golden/engines-1.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path

import aegis_replication as aegis
from tests.golden.make_nodes import without_owner
from tests.support.storage_engines import Add, SqliteTally, Tally

COUNT = 25


async def fill(root: Path) -> None:
    for name, engine in (("plain", Tally), ("transactional", SqliteTally)):
        async with aegis.open(root / name, state_machine=engine, host="golden", snapshot_threshold=20) as db:
            for _ in range(COUNT):
                await db.call(Add())
                await asyncio.sleep(0.05)  # snapshots are written between turns
            await db.backup(root / f"{name}.backup")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        asyncio.run(fill(Path(made)))
        archive.add(made, ".", filter=without_owner)
