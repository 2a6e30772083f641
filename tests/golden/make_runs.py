"""Makes the golden directory of an SQLiteEngine whose log holds each kind of run, and what its calls were answered.

python -m tests.golden.make_runs tests/golden/runs-17.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import aegis_replication as aegis
from aegis_replication._client.own_calls import own_call
from aegis_replication._core.replica.snapshots import Snapshots
from aegis_replication._core.transactions.commands import Prepare, Resolve
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage_engine import Command, ShardKey, handles
from tests.golden.archives import without_traces, write_answers
from tests.golden.make_recorded_engine import Add, Rows, Samples
from tests.support.engine_steps import decided_by, part, send, send_in_session, shards_of

SHARD, OTHER_SHARD = 2, 3


class Count(Command[int], frozen=True, tag=3):
    name: ShardKey[str]


class Counted(Samples):
    """Its Add has a random result, an undone block and a caught error, and is refused for a name that exists."""

    @handles(Count)
    def count(self, command):
        return self.db.execute("select count(*) from samples where name = ?", [command.name]).fetchone()[0]


async def calls_of(db):
    """Return the commands of the stored session, by sequence from 1, and the names of the two prepared parts."""
    a, b, c, *prepared = [name for name in map(str, range(40)) if await db.shard_of(name) == SHARD][:5]
    calls = [*map(own_call, [Add(a), Add(a), Count(a)]), part(Add(b)), *map(own_call, [Count(a), Add(c)])]
    return calls, *prepared


async def answers_to(db, calls, first=1):
    """Send calls together, and return each encoded result, or the text of its refusal."""
    sent = [send_in_session(db, SHARD, sequence, call) for sequence, call in enumerate(calls, first)]
    results = await asyncio.gather(*sent, return_exceptions=True)
    return [each.message if isinstance(each, aegis.CommandFailed) else bytes(each).hex() for each in results]


async def fill(path: Path) -> None:
    async with aegis.open(path, state_machine=Counted, host="golden", shards=2) as db:
        assert await shards_of(db) == [SHARD, OTHER_SHARD]
        calls, committed, undecided = await calls_of(db)
        await db.call(Count(committed))  # waits for the entry format
        await send_in_session(db, SHARD, 0, None)
        answers = await answers_to(db, calls[:4])
        await send(db, SHARD, Prepare(decided_by(OTHER_SHARD), part(Add(committed))))
        waiting = asyncio.create_task(answers_to(db, calls[4:], 5))
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(waiting), 0.2)
        await send(db, SHARD, Resolve(((decided_by(OTHER_SHARD), True),)))
        answers += await waiting
        assert await answers_to(db, calls) == answers
        rows = await db.query_all(Rows())
        await send(db, SHARD, Prepare(decided_by(OTHER_SHARD, 2), part(Add(undecided))))
    write_answers(path, {"answers": answers, "rows": rows})


if __name__ == "__main__":
    DirectoryStorage.open.__kwdefaults__["segment_bytes"] = 64 * 1024
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        with patch.object(Snapshots, "make_due"):  # the stop would shorten the log
            asyncio.run(fill(Path(made, "data")))
        archive.add(made, ".", filter=without_traces)
