"""A program exits promptly and without a traceback, whatever it leaves unfinished."""

import subprocess
import sys
from pathlib import Path

import pytest

from aegis_replication import sync

pytestmark = pytest.mark.process

PROGRAM = """
import atexit
from aegis_replication import sync

db = sync.open("data", listen="127.0.0.1:0", {options}).start()
client = sync.connect(db.node.client_ports[1].address, timeout=60)
client.transact(lambda tx: [tx.put(str(number), "v") for number in range(600)])
client.crdt("visits", "PNCounter").increment()

def in_open_blocks():
    with client, client.transaction() as tx:
        tx.put("uncommitted", "v")
        yield

class Owner:
    def __del__(self, db=db):
        db.close()

owner = Owner()
unfinished = [db.scan(), client.scan(), client.crdt("visits", "PNCounter").changes(), in_open_blocks()]
for each in unfinished:
    next(each)
{last_line}
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "last_line"),
    [
        ("", "db.close()"),
        ("shards=2", ""),
        ("own_thread=True", "atexit.register(db.close); atexit.register(client.put, '0', 'last')"),
    ],
    ids=["closed", "left open", "closed by atexit"],
)
def test_unfinished_work_does_not_disturb_the_exit(options: str, last_line: str, tmp_path: Path) -> None:
    program = PROGRAM.format(options=options, last_line=last_line)

    ended = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=120)

    assert ended.returncode == 0, ended.stderr
    assert not [word for word in ("Traceback", "Warning", "Exception", "destroyed") if word in ended.stderr], (
        ended.stderr
    )
    with sync.open(tmp_path / "data") as db:
        assert db.count() == 600
