"""The calls of `system.owners` on POSIX systems."""

import os
import stat
import sys

from aegis_replication._base.system.posix import files

assert sys.platform != "win32"


def is_root() -> bool:
    """Return whether this process runs as root."""
    return os.geteuid() == 0


def hand_over(parent: int, name: str, owner: os.stat_result) -> None:
    """Give root's files and directories at and below `name` to `owner`.

    The owner can change the directory meanwhile. So no link is followed, and a file with a second name is left alone:
    either could lead to a file elsewhere.
    """
    try:
        mode = os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode
        if not (stat.S_ISDIR(mode) or stat.S_ISREG(mode)):
            return
        descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
    except FileNotFoundError:  # the tool was refused because a node runs there
        return
    try:
        found = os.fstat(descriptor)
        is_directory = stat.S_ISDIR(found.st_mode)
        for child in os.listdir(descriptor) if is_directory else ():
            hand_over(descriptor, child, owner)
        if found.st_uid == 0 and (is_directory or found.st_nlink == 1):
            os.fchown(descriptor, owner.st_uid, owner.st_gid)
            files.sync_with_metadata(descriptor)
    finally:
        os.close(descriptor)
