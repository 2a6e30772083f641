"""Makes the golden directory that was restored from a plain SQLite file with an application id.

python -m tests.golden.make_restored_file tests/golden/restored-file-16.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path

import aegis_replication as aegis
from aegis_replication._server.offline import restoring
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage.directory import DirectoryStorage
from tests.golden.archives import without_traces
from tests.support.sqlite_files import write

APPLICATION_ID = -1234  # SQLite's ids are signed


class Notes(SQLiteEngine):
    kind = "notes"
    schema = "create table notes (text)"

    @aegis.command
    def add(self, text: str) -> None:
        self.db.execute("insert into notes values (?)", [text])


async def fill(root: Path) -> None:
    script = f"pragma application_id = {APPLICATION_ID}; {Notes.schema}; insert into notes values ('restored')"
    await aegis.restore(source := write(root / "app.db", script), root / "data", cluster="notes", state_machine=Notes)
    source.unlink()
    async with aegis.open(root / "data", state_machine=Notes, host="golden") as db:
        await db.machine(Notes).add("added")


if __name__ == "__main__":
    for function in DirectoryStorage.open, restoring.restore:
        function.__kwdefaults__["segment_bytes"] = 64 * 1024
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        asyncio.run(fill(Path(made)))
        archive.add(made, ".", filter=without_traces)
