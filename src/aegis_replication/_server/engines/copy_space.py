"""Shares a node's free disk space among the checkpoints and unpackings of its engines."""

import threading
from collections.abc import Callable
from pathlib import Path


class CopySpace:
    """The space that the copies of one node count on. Any thread may use it."""

    def __init__(self) -> None:
        self.turn = threading.Lock()  # held while a copy is written, by the engines that ask for that
        self._lock = threading.Lock()
        self._claims: dict[Path, int] = {}  # by the directory of each copy; 0 once it is written

    def claim(self, directory: Path, size_bytes: int, describe_lack: Callable[[int], str]) -> str:
        """Claim space for a copy and return "", or return the lack for which it must wait until others are written.

        A copy that has no other to wait for gets its claim, even if it doesn't fit.
        """
        with self._lock:
            self._claims = {path: size for path, size in self._claims.items() if path != directory and path.exists()}
            others_bytes = sum(self._claims.values())
            lack = describe_lack(size_bytes + others_bytes) if size_bytes and others_bytes else ""
            self._claims[directory] = 0 if lack else size_bytes
            return lack

    def release(self, directory: Path) -> None:
        """Note that nothing more is written into `directory`."""
        with self._lock:
            if directory in self._claims:
                self._claims[directory] = 0

    @property
    def has_second_copy(self) -> bool:
        """Whether some replica had several copies at the last `claim`. The room reserves only one."""
        with self._lock:
            return len({path.parent for path in self._claims}) < len(self._claims)
