"""Ways to damage or edit the file of an SQLiteEngine, and to tell whether one is intact."""

import os
import sqlite3
from contextlib import closing, contextmanager

PAGE_BYTES = 4096


@contextmanager
def _as_the_disk(path):
    """Yield the file for writing, and keep its time, as a failing disk does."""
    status = path.stat()
    with path.open("r+b") as file:
        yield file
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def zero_page(path, tree="notes", place=0.5):
    """Zero one leaf of a table or an index in a closed file."""
    with closing(sqlite3.connect(f"{path.absolute().as_uri()}?immutable=1", uri=True)) as db:
        leaves = db.execute("select pageno from dbstat where name = ? and pagetype = 'leaf'", [tree]).fetchall()
    overwrite(path, (leaves[int(place * len(leaves))][0] - 1) * PAGE_BYTES, bytes(PAGE_BYTES))


def overwrite(path, offset, content):
    with _as_the_disk(path) as file:
        file.seek(offset)
        file.write(content)


def zero_header(path):
    overwrite(path, 0, bytes(100))


def zero_last_sector(path, tree):
    """Zero the end of a small table's only page, where its rows are."""
    with closing(sqlite3.connect(f"{path.absolute().as_uri()}?immutable=1", uri=True)) as db:
        [(page,)] = db.execute("select pageno from dbstat where name = ?", [tree])
    overwrite(path, page * PAGE_BYTES - 512, bytes(512))


def cut(path, share=0.5):
    with _as_the_disk(path) as file:
        file.truncate(int(share * path.stat().st_size))


def edit(path, sql):
    """Run a statement as another program would."""
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(sql)


def is_intact(path):
    try:
        with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as db:
            return db.execute("pragma integrity_check").fetchall() == [("ok",)]
    except sqlite3.DatabaseError:
        return False
