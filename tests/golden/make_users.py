"""Makes the golden directory with users, once for each format of the access rules.

python -m tests.golden.make_users tests/golden/users-1
"""

import asyncio
import sys
from pathlib import Path

import aegis_replication as aegis
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from tests.support.snapshot_requests import save_snapshot

ROOT, SHOP = "root" * 8, "shop" * 8  # tokens


async def main(path: Path) -> None:
    """Define two users before a snapshot, and a user and a role behind it."""
    async with aegis.open(DirectoryStorage.open(path, Identity("aegis", "n1", 1), segment_bytes=64 * 1024)) as db:
        await db.add_user("root", "admin", token=ROOT)
        await db.add_user("shop", "write", prefix="orders/", token=SHOP)
        await db.put("prices/tea", "3")
        await save_snapshot(db)
        await db.add_user("alice", "admin", prefix=b"\xff", token=False)
        await db.grant_role("shop", "read", prefix="prices/")
    (path / "lock").unlink()
    (path / "log" / "reserve").unlink(missing_ok=True)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
