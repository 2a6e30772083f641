"""The calls on files that differ between systems. All of them raise OSError if the system refuses.

A file that `open_file` has opened can be renamed and deleted meanwhile on every system, unless it is pinned. But on
Windows, an open file can't be replaced, and a directory that contains one can't be renamed.

`directory` is the descriptor of the directory to which a path is relative. It must be None without `HAS_DIR_FD`.
The module for POSIX documents each name.
"""

import sys

if sys.platform == "win32":
    from aegis_replication._base.system.windows import files as _system
else:
    from aegis_replication._base.system.posix import files as _system

HAS_DIR_FD = _system.HAS_DIR_FD
CAN_SEND_DESCRIPTORS = _system.CAN_SEND_DESCRIPTORS
O_DIRECTORY = _system.O_DIRECTORY
O_DSYNC = _system.O_DSYNC
O_NOFOLLOW = _system.O_NOFOLLOW

open_file = _system.open_file
create_unnamed = _system.create_unnamed
path_of_descriptor = _system.path_of_descriptor
send_descriptors = _system.send_descriptors
pread = _system.pread
pwritev = _system.pwritev
allocate = _system.allocate
forget_cached = _system.forget_cached
sync_descriptor = _system.sync_descriptor
sync_with_metadata = _system.sync_with_metadata
open_to_sync = _system.open_to_sync
sync_directory = _system.sync_directory
replace = _system.replace
unlink = _system.unlink
lock = _system.lock
unlock = _system.unlock
filesystem_type = _system.filesystem_type
free_inodes = _system.free_inodes
