"""The stored directory of entry format 17 opens whole, from its files or from the runs in its log."""

import shutil

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._core.assembly import resolver
from aegis_replication._core.engines import recordings
from aegis_replication._core.engines.dry_runner import step_in
from aegis_replication._core.transactions.commands import Resolve
from aegis_replication.sqlite import _replaying
from aegis_replication.state_machine._threaded import ThreadedMachine
from tests.golden.archives import as_json, entries_after_snapshots, read_answers, unpack
from tests.golden.make_recorded_engine import VALUES, Rows
from tests.golden.make_runs import OTHER_SHARD, SHARD, Counted, answers_to, calls_of
from tests.support.engine_steps import decided_by, send, shards_of

pytestmark = pytest.mark.usefixtures("small_segments")


class WithoutHandlers(Counted):
    def add(self, command):
        raise aegis.CommandFailed("Removed", "")

    def count(self, command):
        raise aegis.CommandFailed("Removed", "")


@pytest.fixture(params=["files", "log"])
def path(request, tmp_path, monkeypatch):
    monkeypatch.setattr(_replaying, "_platform", lambda: ("another",))  # so the checksums are verified
    monkeypatch.setattr(resolver, "_overdue", lambda *_: ())  # the tests decide the prepared part
    monkeypatch.setitem(ThreadedMachine.__init__.__kwdefaults__, "idle_ms", 2**45)
    path = unpack("runs-17", "data", tmp_path)
    if request.param == "log":
        shutil.rmtree(path / f"machines/{SHARD}/engine-state")
    return path


async def resolve(db, is_committed):
    await shards_of(db)
    assert await send(db, SHARD, Resolve(((decided_by(OTHER_SHARD, 2), is_committed),))) == 1


async def test_directory_has_the_stored_rows(path):
    async with aegis.open(path, state_machine=WithoutHandlers) as db:
        await resolve(db, False)

        assert as_json(await db.query_all(Rows())) == read_answers(path)["rows"]


async def test_stored_session_answers_each_retry_as_before(path):
    async with aegis.open(path, state_machine=WithoutHandlers) as db:
        await resolve(db, False)
        calls, *_ = await calls_of(db)

        assert await answers_to(db, calls) == read_answers(path)["answers"]


async def test_stored_prepared_part_can_be_committed(path):
    async with aegis.open(path, state_machine=WithoutHandlers) as db:
        await resolve(db, True)
        *_, name = await calls_of(db)

        assert {row[1] for rows in await db.query_all(Rows()) for row in rows if row[0] == name} == {*VALUES}


def describe(body):
    """Return the number of commands in a run, the kind of a step, or None."""
    if type(body) is bytes:
        return type(step_in(body)).__name__
    if body is not None and body.code == recordings.OF_RUN:
        return sum(len(sequences) for _, _, sequences, _ in recordings.unpack_run(body.data).sessions)
    return None


def test_stored_log_has_a_run_of_several_commands_and_one_behind_a_resolve(tmp_path):
    entries = entries_after_snapshots(unpack("runs-17", "data", tmp_path))[SHARD]

    items = [[describe(body) for *_, body in msgspec.msgpack.decode(each.payload)] for each in entries]

    assert [4] in items
    assert ["Resolve", 2] in items
