"""Makes the golden directory with objects, once for each format of their entries and snapshots.

python -m tests.golden.make_objects tests/golden/objects-1
"""

import asyncio
import sys
from pathlib import Path

import aegis_replication as aegis
from aegis_replication._core.objects.store import ObjectLimits
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from tests.fuzz.object_samples import CALLS


async def main(path: Path) -> None:
    """Write the samples with frequent snapshots, and once more without."""
    for place, limits in (("snapshot", ObjectLimits(snapshot_log_bytes=1, history_bytes=1)), ("log", ObjectLimits())):
        async with aegis.open(DirectoryStorage.open(path, Identity("aegis", "n1", 1), segment_bytes=64 * 1024)) as db:
            db.node.groups.open_objects().store.limits = limits
            for name, calls in CALLS.items():
                for call in calls:
                    await db.crdt(f"{place}/{name}", name).change(*call)
            for _ in range(50):
                await db.crdt("filler", "GCounter").increment()
                await asyncio.sleep(0.02)
    (path / "lock").unlink()
    (path / "log" / "reserve").unlink(missing_ok=True)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
