"""Unpack the tests that we run from the source distributions in a directory: `python unpack.py DIRECTORY`.

The packages' own code stays packed, so that the tests import the installed packages.
"""

import sys
import tarfile
from pathlib import Path

FOLDERS = {"django": ("tests/sessions_tests/", "tests/tasks/"), "limits": ("tests/",)}


def unpack(path: Path) -> None:
    """Write the Python files of the wanted folders of the archive at `path` beside it."""
    folders = FOLDERS[path.name.partition("-")[0]]
    with tarfile.open(path, "r|gz") as archive:
        for member in archive:
            name = member.name.partition("/")[2]
            if member.isfile() and name.startswith(folders) and name.endswith(".py") and ".." not in name:
                target = path.parent / path.name.removesuffix(".tar.gz") / name
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(archive.extractfile(member).read())


if __name__ == "__main__":
    for each in Path(sys.argv[1]).glob("*.tar.gz"):
        unpack(each)
