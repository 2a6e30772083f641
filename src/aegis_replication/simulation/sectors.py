"""A simulated file: its visible content, and an undo log of the writes that are not durable."""

from random import Random
from typing import Final, TypeAlias

SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096

Undo: TypeAlias = tuple[int, bytes | int, int]
"""(offset, previous bytes, call) for a write that isn't durable; (offset, length, call) for one that is."""


class SectorFile:
    """A file on a disk that writes whole sectors, in any order, until it is told to sync."""

    def __init__(self) -> None:
        self.content = bytearray()
        # The durable length. A power cut can't make the file shorter than this.
        self.durable_bytes = 0
        # The undo records, in write order.
        self.unsynced: list[Undo] = []
        # How many writes have left `unsynced`. It keeps write numbers stable for a sync in progress.
        self.settled = 0
        # Undo records of writes before a failed sync. Their pages count as clean, so no later sync saves them.
        self.lost: list[Undo] = []

    @property
    def written(self) -> int:
        """How many writes there were so far."""
        return self.settled + len(self.unsynced)

    def write(self, offset: int, data: bytes, call: int) -> None:
        """Write `data`, which is visible at once but not yet durable."""
        content, after = self.content, offset + len(data)
        old = bytes(content[offset:after])
        if offset > len(content):
            content.extend(bytes(offset - len(content)))
        content[offset:after] = data
        self.unsynced.append((offset, old + bytes(len(data) - len(old)), call))

    def make_durable(self, first: int, after: int) -> list[tuple[int, int, int]]:
        """Make writes [first, after) durable, and return the offset, length and call of each."""
        writes, made = self.unsynced, []
        for at in range(max(0, first - self.settled), max(0, after - self.settled)):
            offset, old, call = writes[at]
            length = old if isinstance(old, int) else len(old)
            writes[at] = (offset, length, call)
            self.durable_bytes = max(self.durable_bytes, offset + length)
            made.append((offset, length, call))
        if not self.lost:  # otherwise `tear` needs to know which lost ranges were durably rewritten
            gone = next((at for at, write in enumerate(writes) if not isinstance(write[1], int)), len(writes))
            del writes[:gone]
            self.settled += gone
        return made

    def fail_sync(self) -> None:
        """Mark all unsynced writes as lost, so that no later sync makes them durable."""
        self.lost.extend(self.unsynced)
        self.settled += len(self.unsynced)
        self.unsynced.clear()

    def tear(self, random: Random, keep: float, *, from_beginning: bool = False) -> bool:
        """Revert about 1 - `keep` of the non-durable sectors, each to its content before one of its writes.

        With `from_beginning`, revert only the first few. Returns whether any sector was reverted.
        """
        writes = self.lost + self.unsynced
        self.settled += len(self.unsynced)
        self.lost, self.unsynced = [], []
        if not writes:
            return False
        content = self.content
        # How often each sector was written since it was last durable.
        versions: dict[int, int] = {}
        for offset, old, _ in writes:
            length = old if isinstance(old, int) else len(old)
            for sector in range(offset // SECTOR_BYTES, -(-(offset + length) // SECTOR_BYTES)):
                if isinstance(old, int):
                    versions.pop(sector, None)
                else:
                    versions[sector] = versions.get(sector, 0) + 1
        if from_beginning:
            back = {sector: versions[sector] for sector in sorted(versions)[: random.randint(1, 3)]}
        else:
            back = {
                sector: count if not keep else random.randint(1, count)
                for sector, count in versions.items()
                if not keep or random.random() >= keep
            }
        kept = [sector for sector in versions if sector not in back]
        for offset, old, _ in reversed(writes):
            if isinstance(old, int):
                continue
            after = offset + len(old)
            for sector in range(offset // SECTOR_BYTES, -(-after // SECTOR_BYTES)):
                if back.get(sector, 0):
                    back[sector] -= 1
                    first, last = max(offset, sector * SECTOR_BYTES), min(after, (sector + 1) * SECTOR_BYTES)
                    content[first:last] = old[first - offset : last - offset]
        size = max([self.durable_bytes, *((sector + 1) * SECTOR_BYTES for sector in kept)])
        del content[min(size, len(content)) :]
        self.durable_bytes = len(content)
        return bool(back)
