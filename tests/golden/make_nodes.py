"""Write an archive of the data directories of whole nodes: with keys and values, a replicated class, and shards.

    PYTHONPATH=CHECKOUT/src python tests/golden/make_nodes.py tests/golden/nodes-COMMIT.tar.xz

Each directory holds a snapshot and entries behind it. An archive is made once, by the program of its commit.
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path

import aegis_replication as aegis

WRITES = 60


class Seats(aegis.StateMachine):
    taken: dict[str, int]
    guests: set[str]

    def __init__(self) -> None:
        self.taken = {}
        self.guests = set()

    @aegis.command
    def book(self, guest: str, count: int = 1) -> list[int]:
        self.guests.add(guest)
        self.taken[guest] = self.taken.get(guest, 0) + count
        return [len(self.guests), sum(self.taken.values())]


async def fill(root: Path, numbers: range, snapshot_threshold: int) -> None:
    async with (
        aegis.open(root / "keys", snapshot_threshold=snapshot_threshold) as keys,
        aegis.open(root / "seats", state_machine=Seats, snapshot_threshold=snapshot_threshold) as seats,
    ):
        for number in numbers:
            await keys.put(f"key/{number:02}", f"value {number}")
            await seats.machine(Seats).book(f"guest {number}")
            await asyncio.sleep(0.05)  # snapshots are written between turns


async def fill_shards(root: Path) -> None:
    async with aegis.open(root / "shards", shards=4, host="h1", snapshot_threshold=20) as db:
        for number in range(WRITES):
            async with db.transaction() as tx:
                await tx.put(f"key/{number:02}", f"value {number}")
                await tx.increment("total")


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out who made the files, and the lock, which names a process."""
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if member.name.lower().endswith("lock") else member


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        asyncio.run(fill(Path(made), range(WRITES - 10), snapshot_threshold=20))
        asyncio.run(fill(Path(made), range(WRITES - 10, WRITES), snapshot_threshold=1000))
        asyncio.run(fill_shards(Path(made)))
        archive.add(made, ".", filter=without_owner)
