"""Makes a directory of each kind of engine, whose snapshots and logs hold unresolved transactions.

python -m tests.golden.make_engine_transactions tests/golden/engine-transactions-12.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path
from unittest.mock import patch

import aegis_replication as aegis
from aegis_replication._core.assembly import resolver
from aegis_replication._core.transactions.commands import Commit, Decide, Forget, Prepare, Resolve
from tests.golden.make_nodes import without_owner
from tests.support.engine_steps import TriedSqlite, TriedTally, decided_by, part, send, shards_of

ENGINES = {"plain": TriedTally, "transactional": TriedSqlite}
COUNTS = [2, 0, 3]
"""The counts of the shards, once the first has committed its prepared part and the second has aborted its own."""


async def fill(path: Path, engine: type) -> None:
    async with aegis.open(path, state_machine=engine, shards=3, host="golden", snapshot_threshold=20) as db:
        committed, aborted, primary = shards = await shards_of(db)
        first, second, undecided, unknown = (decided_by(primary, sequence) for sequence in range(1, 5))
        await send(db, aborted, Prepare(undecided, part(), abort_after_ms=1))
        await send(db, committed, Prepare(first, part()))
        await send(db, primary, Commit(first, part(), (committed,)))
        for shard in 22 * shards:
            await send(db, shard, Decide(((unknown, shard),)))
            await asyncio.sleep(0.02)  # snapshots are written between turns
        await send(db, committed, Resolve(((first, True),)))
        await send(db, primary, Forget(((first, committed),)))
        await send(db, primary, part())
        await send(db, committed, Prepare(second, part(), abort_after_ms=1))
        await send(db, primary, Commit(second, part(), (committed,)))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        with patch.object(resolver, "_overdue", return_value=()):
            for name, kind in ENGINES.items():
                asyncio.run(fill(Path(made) / name, kind))
        archive.add(made, ".", filter=without_owner)
