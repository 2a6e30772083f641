"""Makes the golden directory whose hard states have a verdict at each stage of a repair, and one that has ended.

python -m tests.golden.make_verdicts tests/golden/verdicts-16.tar.xz
"""

import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from aegis_replication.log import HardState, LogWrite
from aegis_replication.log.stored import Verdict
from aegis_replication.storage.directory import DirectoryStorage
from tests.golden.make_directory import SHARDED
from tests.golden.make_nodes import without_owner

ORIGIN = 0x0123_4567_89AB_CDEF
STATES = {
    2: HardState(3, None, 0, Verdict(index=70)),
    3: HardState(4, "n2", ORIGIN, Verdict(index=71, part=b"\x00\xff", is_outvoted=True)),
    4: HardState(5, "n3", ORIGIN, Verdict(index=72, is_kept=True)),
    5: HardState(6, "n1", ORIGIN, Verdict(index=73, is_kept=True, is_replaced=True)),
    6: HardState(7, "n1", ORIGIN),
}

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        with closing(DirectoryStorage.open(Path(made, "data"), SHARDED, segment_bytes=64 * 1024)) as storage:
            storage.recover()
            storage.write([LogWrite(6, 1, HardState(7, "n1", ORIGIN, Verdict(index=74)))], durable=True)
            storage.write([LogWrite(group, 2, state) for group, state in STATES.items()], durable=True)
        archive.add(made, ".", filter=without_owner)
