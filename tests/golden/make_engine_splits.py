"""Makes directories and backups of each kind of engine: frozen, pruning, after a split, and recovered during one.

python -m tests.golden.make_engine_splits tests/golden/engine-splits-14.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path
from random import Random

from aegis_replication._server.offline.recovering_shards import recover_shards
from aegis_replication.storage.directory import DirectoryStorage
from tests.golden.make_nodes import without_owner
from tests.support.split_steps import ENGINES, filled, stopped_at

STEPS = ("frozen", "pruning", "done")


async def fill(root: Path, kind: str) -> None:
    for step in STEPS:
        async with stopped_at(step, root / f"{kind}-{step}", ENGINES[kind]) as db:
            await db.backup(root / f"{kind}-{step}.backup")
    async with stopped_at("copying", root / f"{kind}-recovered", ENGINES[kind], size=2):
        pass
    recover_shards([root / f"{kind}-recovered" / "n1"], now_ms=1, random=Random(1))
    async with filled(None, ENGINES[kind]) as (_, db):
        await db.backup(root / f"{kind}-unsharded.backup")


if __name__ == "__main__":
    DirectoryStorage.open.__kwdefaults__["segment_bytes"] = 256 * 1024
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        for name in ENGINES:
            asyncio.run(fill(Path(made), name))
        archive.add(made, ".", filter=without_owner)
