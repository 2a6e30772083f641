"""Works around faults of Wine 8. `make install-windows` installs this file as `sitecustomize`."""

import _winapi
import functools
import os
import socket
import sys
import threading
from importlib import _bootstrap_external

# Wine aborts the process in CopyFile2. Without that function, shutil copies by reads and writes.
del _winapi.CopyFile2

_send, _sending = socket.socket.send, threading.RLock()


def send(self: socket.socket, data: bytes, flags: int = 0, /) -> int:
    """Send the bytes that wake an event loop one at a time.

    If two threads send on a non-blocking socket at once, Wine reports a full buffer, and the loop misses its wake-up.
    """
    if len(data) != 1 or self.getblocking():
        return _send(self, data, flags)
    with _sending:
        return _send(self, data, flags)


socket.socket.send = send

_cached_stat = functools.cache(os.stat)


def stat_for_import(path: str) -> os.stat_result:
    """Return the status of a path, from a cache if it belongs to the installation, which no test changes.

    Each import calls `stat` three times. Under Wine, that takes almost half of the time in which a node starts.
    """
    return _cached_stat(path) if path.startswith(sys.base_prefix) else os.stat(path)


_bootstrap_external._path_stat = stat_for_import
