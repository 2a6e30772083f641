"""Repeated reads of a directory that a release can open without voiding the change table."""

import os
import socket
from contextlib import closing

from aegis_replication._base.change_table import ChangeTable
from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._client.sharing.dialer import _open_repeats
from aegis_replication.storage.directory import LOCK_NAME


def test_result_is_kept_until_the_lock_names_another_process(tmp_path):
    files, (near, far) = SharedFiles(str(tmp_path)), socket.socketpair()
    files.make_folder()
    files.lifeline = lambda seconds, watches_lock=False: near if watches_lock else None
    ChangeTable(files.changes)
    (tmp_path / "shared/clients").touch()
    (tmp_path / LOCK_NAME).write_bytes(b"100")

    with far, closing(_open_repeats(files, os.stat(files.clients), 600)) as repeats:
        repeats.keep(b"a", repeats.counter_of(b"a"), None)
        assert repeats.look_up(b"a")

        with open(files.lock, "r+b") as lock:
            lock.write(b"200")

        assert repeats.look_up(b"a") is None
