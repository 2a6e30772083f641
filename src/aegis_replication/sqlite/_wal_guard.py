"""Works around a bug by which SQLite before 3.50.2 commits frames without a checksum to its write-ahead log.

Once a large transaction has overwritten one of its own frames, SQLite postpones all checksums until the commit, and
then computes them from that frame on. A rollback to a savepoint before that frame doesn't move this start, so the next
frames never get theirs. A crash then loses that commit and all later ones, and so does a copy that follows the log.
"""

import sqlite3
from typing import Final

from aegis_replication.sqlite._connection import GuardedConnection

HAS_WAL_BUG: Final = sqlite3.sqlite_version_info < (3, 50, 2)

_KEY: Final = "scratch"  # the node's own keys are blobs
_PAGES: Final = 4
_READ_PAGES: Final = """with recursive c (n) as (select 1 union all select n + 1 from c where n < ?)
    select count((select 1 from aegis_schema where rowid > -n)) from c"""


def guard_wal(db: GuardedConnection, *, has_written: bool) -> None:
    """Overwrite a frame of the open transaction, so that no later savepoint precedes the first such frame."""
    [(cache_size,)], [(page_bytes,)] = db.own("pragma cache_size"), db.own("pragma page_size")
    db.own("pragma cache_size = 1")  # each page that is loaded now sends the oldest changed one to the log
    try:
        if has_written:
            db.own(_READ_PAGES, cache_size if cache_size > 0 else -1024 * cache_size // page_bytes)
        for filling in b"ab":
            db.own("replace into aegis_metadata values (?, ?)", _KEY, bytes([filling]) * (_PAGES * page_bytes))
        db.own("delete from aegis_metadata where key = ?", _KEY)
    finally:
        db.own(f"pragma cache_size = {cache_size}")
