"""Makes the golden note `engine-boot`.

python -m tests.golden.make_boot_note tests/golden/engine-boot-1
"""

import shutil
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

from aegis_replication._server.engines import directories

BOOT, INDEX = "a boot", 1009


def open_files(root: Path, boot: str, last_index: int) -> int:
    """Open an engine's files under `boot`, and return the last entry whose commit they may have lost."""
    opened = directories.EngineDirectories(root, is_kept=True)
    opened.live.mkdir(exist_ok=True)
    with patch.object(directories, "boot_id", lambda: boot):
        return opened.note_boot(last_index)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        open_files(Path(made), BOOT, INDEX)
        shutil.copyfile(Path(made, "engine-boot"), sys.argv[1])
