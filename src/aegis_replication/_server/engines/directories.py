"""The directories of one engine: the one that it works in, and temporary ones that may replace it."""

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

from aegis_replication.errors import StorageError
from aegis_replication.storage.files import RealFiles

_KEPT: Final = "engine-state"  # the directory of a transactional engine, which is the node's only copy
_SCRATCH: Final = "engine-scratch"  # that of a plain engine, which each start replaces
_TEMPORARY: Final = "engine-temporary-"


class EngineDirectories:
    """The directories below `root`. The engine works in `live`, which outlasts a restart if `is_kept`."""

    def __init__(self, root: Path, *, is_kept: bool) -> None:
        self._root, self._is_kept = root, is_kept
        self.live = root / (_KEPT if is_kept else _SCRATCH)

    def clean(self) -> None:
        """Delete all but a kept state. Raises StorageError, and deletes nothing, if another machine has files here."""
        paths = [*self._root.iterdir()]
        leftovers = [path for path in paths if path.name.startswith((_TEMPORARY, _SCRATCH))]
        if foreign := sorted({*paths} - {*leftovers, self.live}):
            owner = "a TransactionalEngine" if foreign[0].name == _KEPT else "another machine"
            raise StorageError(f"{foreign[0]} belongs to {owner}: start the node with that one")
        for path in leftovers:
            shutil.rmtree(path)

    def new_temporary(self) -> Path:
        """Create an empty directory, which the next start deletes."""
        return Path(tempfile.mkdtemp(prefix=_TEMPORARY, dir=self._root))

    def install(self, draft: Path) -> None:
        """Replace `live` by `draft`. After a crash between the renames, the snapshot is unpacked again."""
        if self._is_kept:
            for folder, _, _ in os.walk(draft):
                RealFiles().sync_directory(folder)
        old = self.new_temporary()
        with suppress(FileNotFoundError):
            self.live.rename(old / "old")
        draft.rename(self.live)
        RealFiles().sync_directory(str(self._root))
        shutil.rmtree(old)
