"""Makes the golden directories whose logs store a declaration with the step `mark`, and then remove that mark.

python -m tests.golden.make_marked_declaration tests/golden/marked-declaration-16.tar.xz
"""

import asyncio
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path
from unittest.mock import patch

import aegis_replication as aegis
from aegis_replication._core.engines.services import adoption_of
from aegis_replication._core.replica.snapshots import Snapshots
from aegis_replication.sqlite._shards import adoption
from aegis_replication.storage_engine import Query, handles
from tests.golden.make_nodes import without_owner
from tests.golden.make_own_splits import Vote, Votes


class OwnObjects(Query[list[str]], frozen=True, tag=3):
    pass


class Undeclared(Votes):
    @handles(OwnObjects)
    def own_objects(self, query):
        names = "select name from sqlite_schema where name in ('aegis_shard_by', 'aegis_unchecked') order by name"
        return [name for (name,) in self.db.execute(names)]


class Declared(Undeclared):
    shard_by = {"votes": "name"}  # noqa: RUF012


async def fill(root: Path) -> None:
    async with aegis.open(root / "marked", state_machine=Undeclared, host="golden") as db:
        await db.call(Vote("a"))
    with patch.object(adoption, "_STEP_PAGES", 0):
        async with aegis.open(root / "marked", state_machine=Declared) as db:
            await db.call(Vote("b"))
    shutil.copytree(root / "marked", root / "checked")
    async with aegis.open(root / "checked", state_machine=Declared) as db:
        await db.call(Vote("a"))
        while adoption_of(db.node.replica()).obstacle:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        with patch.object(Snapshots, "make_due"):
            asyncio.run(fill(Path(made)))
        archive.add(made, ".", filter=without_owner)
