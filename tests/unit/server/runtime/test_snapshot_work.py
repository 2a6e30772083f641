"""Tests of snapshot work: logging, counters, ordering, and threads that touch only files."""

import asyncio
import errno
import logging
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP
from aegis_replication._core.replica.effects import DropSnapshots, LoadRows, SaveSnapshot, StoreChunk
from aegis_replication._core.replica.events import (
    ChunkStored,
    Event,
    RowsLoaded,
    SnapshotFailed,
    SnapshotSaved,
    SnapshotsDropped,
)
from aegis_replication._server.node.notifications import Notifications
from aegis_replication._server.runtime.snapshot_work import SnapshotWork
from aegis_replication._server.runtime.store_work import StoreDelays, StoreWork
from aegis_replication.errors import DiskFailed
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.memory import MemoryStorage

META = SnapshotMeta(3, 40, 0, b"", 0)


async def save(pieces: Iterator[bytes]) -> tuple[Notifications, Event]:
    """Save a snapshot of `pieces`, and return the notifications and the resulting event."""
    notifications, answered = Notifications("n1"), asyncio.get_running_loop().create_future()
    storage = MemoryStorage(Identity("tests", "n1", 1))
    work = SnapshotWork("n1", storage, asyncio.get_running_loop(), answer=answered.set_result, observer=notifications)

    work.begin(SaveSnapshot(DATA_GROUP, META, pieces))
    async with asyncio.timeout(60):
        answer = await answered
    await work.stop()
    return notifications, answer


async def test_saved_snapshot_is_logged_and_timed_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    notifications, answer = await save(iter([b"x" * 100, b"y"]))

    assert type(answer) is SnapshotSaved
    assert (notifications.snapshot_durations.count, notifications.snapshot_failures) == (1, 0)
    [line] = [record.getMessage() for record in caplog.records]
    assert line == f"group=1 node=n1 term=3 index=40 size_bytes={answer.size_bytes}: saved a snapshot"


async def test_failed_snapshot_is_logged_and_counted_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)

    def pieces() -> Iterator[bytes]:
        yield b"x"
        raise OSError("no space")

    notifications, answer = await save(pieces())

    assert answer == SnapshotFailed(DATA_GROUP)
    assert (notifications.snapshot_durations.count, notifications.snapshot_failures) == (0, 1)
    [record] = caplog.records
    assert record.levelno == logging.ERROR
    assert record.getMessage().endswith("no space")


class WatchedTable(dict[Any, Any]):
    """A table that remembers which threads have changed it."""

    def __init__(self, table: Mapping[Any, Any]) -> None:
        super().__init__(table)
        self.changed_by: set[str] = set()

    def _note(self) -> None:
        self.changed_by.add(threading.current_thread().name)

    def __setitem__(self, key: Any, value: Any) -> None:
        self._note()
        super().__setitem__(key, value)

    def __delitem__(self, key: Any) -> None:
        self._note()
        super().__delitem__(key)

    def pop(self, *arguments: Any) -> Any:
        self._note()
        return super().pop(*arguments)


async def test_only_the_event_loop_thread_changes_snapshot_tables() -> None:
    """Save a snapshot, then resume and finish a peer's partial transfer. All three steps use threads."""
    leader, storage = (MemoryStorage(Identity("tests", name, 1)) for name in ("n1", "n2"))
    newer = SnapshotMeta(3, 50, 0, b"", 0)
    writer = leader.snapshots.create(DATA_GROUP, newer)
    for _ in range(2):
        writer.write(b"state" * 30)
    size = writer.finish()
    data, _ = leader.snapshots.read(DATA_GROUP, newer.id, 0, size)
    snapshots = storage.snapshots
    snapshots.receiver.receive(DATA_GROUP, newer, 0, size, data[:200])
    snapshots.close()
    snapshots.remove_leftovers()
    tables = {name: WatchedTable(getattr(snapshots, name)) for name in ("_newest", "_sizes", "_damaged_snapshots")}
    vars(snapshots).update(tables)
    tables["_parts"] = snapshots.receiver._partial_snapshots = WatchedTable(snapshots.receiver._partial_snapshots)
    answers: asyncio.Queue[Any] = asyncio.Queue()
    work = SnapshotWork(
        "n2", storage, asyncio.get_running_loop(), answer=answers.put_nowait, observer=Notifications("n2")
    )

    async with asyncio.timeout(60):
        work.begin(SaveSnapshot(DATA_GROUP, META, iter([b"x"])))
        saved = await answers.get()
        work.begin(StoreChunk(DATA_GROUP, "n1", newer, 0, size, b""))
        resumed = await answers.get()
        work.begin(StoreChunk(DATA_GROUP, "n1", newer, resumed.next_offset, size, data[resumed.next_offset :]))
        stored = await answers.get()
    await work.stop()

    assert (type(saved), stored.complete) == (SnapshotSaved, True)
    assert resumed.next_offset > 0
    here = threading.current_thread().name
    assert {name: table.changed_by for name, table in tables.items()} == {name: {here} for name in tables}
    assert snapshots.newest(DATA_GROUP) == newer
    assert storage.snapshots._files.list(snapshots.path) == ["1-3-50.snap"]


async def test_arriving_snapshot_is_flushed_whenever_its_unflushed_bytes_reach_the_limit() -> None:
    leader, storage = (MemoryStorage(Identity("tests", name, 1)) for name in ("n1", "n2"))
    writer = leader.snapshots.create(DATA_GROUP, META)
    writer.write(bytes(1000))
    size = writer.finish()
    loop, answers, unflushed = asyncio.get_running_loop(), asyncio.Queue[Any](), []
    work = SnapshotWork(
        "n2", storage, loop, answer=answers.put_nowait, observer=Notifications("n2"), unflushed_bytes_max=400
    )

    async with asyncio.timeout(60):
        for offset in range(0, 800, 200):
            data, _ = leader.snapshots.read(DATA_GROUP, META.id, offset, 200)
            work.begin(StoreChunk(DATA_GROUP, "n1", META, offset, size, data))
            await answers.get()
            unflushed.append(storage.snapshots.receiver.unflushed_bytes(DATA_GROUP))
    await work.stop()

    assert unflushed == [200, 0, 200, 0]


@pytest.mark.parametrize("number", [errno.EIO, errno.EMFILE], ids=["unreadable", "no file may be opened"])
async def test_read_error_on_a_received_snapshot_raises_disk_failed(
    number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unreadable disk must not be reported as an internal error."""
    leader, storage = (MemoryStorage(Identity("tests", name, 1)) for name in ("n1", "n2"))
    writer = leader.snapshots.create(DATA_GROUP, META)
    writer.write(b"state")
    size = writer.finish()
    data, _ = leader.snapshots.read(DATA_GROUP, META.id, 0, size)
    answered: asyncio.Future[Event] = asyncio.get_running_loop().create_future()
    work = SnapshotWork(
        "n2", storage, asyncio.get_running_loop(), answer=answered.set_result, observer=Notifications("n2")
    )

    work.begin(StoreChunk(DATA_GROUP, "n1", META, 0, size, data))
    async with asyncio.timeout(60):
        answer = await answered
    await work.stop()

    def refused(*_: object) -> bytes:
        raise OSError(number, "refused")

    assert isinstance(answer, ChunkStored)
    monkeypatch.setattr(storage.snapshots._files, "pread" if number == errno.EIO else "open", refused)
    with pytest.raises(DiskFailed, match=r"can't be read back: .*refused.*restart the node"):
        list(answer.pieces)


def started_work() -> tuple[SnapshotWork, MemoryStorage, asyncio.Queue[Any]]:
    """Return a SnapshotWork on a new storage, the storage, and the queue of resulting events."""
    storage, answers = MemoryStorage(Identity("tests", "n1", 1)), asyncio.Queue[Any]()
    loop = asyncio.get_running_loop()
    return SnapshotWork("n1", storage, loop, answer=answers.put_nowait, observer=Notifications("n1")), storage, answers


@pytest.mark.parametrize("urgent", [CATALOG_GROUP, 5])
async def test_snapshots_are_saved_one_at_a_time_unless_urgent(urgent: int) -> None:
    work, _, answers = started_work()
    pulled = []

    def pieces(group: int) -> Iterator[bytes]:
        for _ in range(2):
            pulled.append(group)
            yield b"x"

    for group in (2, 3, 4, urgent):
        work.begin(SaveSnapshot(group, META, pieces(group), is_urgent=group == 5))
    async with asyncio.timeout(60):
        saved = {type(await answers.get()) for _ in range(4)}
    await work.stop()

    assert saved == {SnapshotSaved}
    assert pulled == [2, *([5, 5, 2] if urgent == 5 else [urgent, 2, urgent]), 3, 3, 4, 4]


async def test_unexpected_error_of_a_task_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    work, storage, _ = started_work()
    storage.snapshots.receiver.receive = Mock(side_effect=KeyError("a bug"))

    work.begin(StoreChunk(DATA_GROUP, "n2", META, 0, 1000, b""))
    await asyncio.wait([*work._tasks])
    await work.stop()

    assert work.has_lost_work
    assert caplog.messages == ["work on a snapshot failed"]
    assert "KeyError: 'a bug'" in caplog.text


async def test_repeated_reason_for_rejecting_chunks_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    work, storage, answers = started_work()
    storage.snapshots.receiver.receive = Mock(side_effect=map(DiskFailed, ["first", "first", "second"]))

    for _ in range(3):
        work.begin(StoreChunk(DATA_GROUP, "n2", META, 0, 1000, b""))
    await asyncio.wait([*work._tasks])
    await work.stop()

    assert caplog.messages == [f"node=n1 group=1: n2's snapshot was rejected: {why}" for why in ("first", "second")]
    assert answers.empty()


async def test_dropping_a_group_cancels_only_its_own_snapshot_work(monkeypatch: pytest.MonkeyPatch) -> None:
    work, storage, answers = started_work()
    files, is_naming, may_name = storage.snapshots._files, threading.Event(), threading.Event()
    rename = files.rename

    def slow_rename(source: str, target: str) -> None:
        is_naming.set()
        may_name.wait(60)
        rename(source, target)

    monkeypatch.setattr(files, "rename", slow_rename)
    for group in (2, 3, 4):
        work.begin(SaveSnapshot(group, META, iter([b"x"])))
    await asyncio.to_thread(is_naming.wait, 60)
    chunk = StoreChunk(3, "n2", META, 0, 1000, b"")

    async with asyncio.timeout(60):
        for request in (chunk, DropSnapshots(2), DropSnapshots(3)):
            work.begin(request)
        first = await answers.get()
        may_name.set()
        later = {(type(each), each.group) for each in (await answers.get(), await answers.get())}
        work.begin(chunk)
        anew = await answers.get()
    await work.stop()

    assert (first, later) == (SnapshotsDropped(3), {(SnapshotsDropped, 2), (SnapshotSaved, 4)})
    assert type(anew) is ChunkStored
    assert files.list(storage.snapshots.path) == ["4-3-40.snap"]


@pytest.mark.long
@pytest.mark.parametrize("is_urgent", [True, False])
async def test_only_an_urgent_snapshot_is_evicted_from_the_page_cache(
    is_urgent: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop, evicted = asyncio.get_running_loop(), []
    with closing(DirectoryStorage.open(tmp_path, Identity("tests", "n1", 1))) as storage:
        storage.recover()
        monkeypatch.setattr(RealFiles, "forget_cached", lambda files, handle: evicted.append(files.size(handle)))
        work = SnapshotWork("n1", storage, loop, answer=print, observer=Notifications("n1"), unflushed_bytes_max=100)

        answer = await work.save(SaveSnapshot(DATA_GROUP, META, iter([bytes(1000)] * 2), is_urgent=is_urgent))
        await work.stop()

    assert type(answer) is SnapshotSaved
    assert len(evicted) == (2 if is_urgent else 0)


async def test_load_of_rows_is_answered_after_an_unexpected_error() -> None:
    def get_all(rows: list[bytes]) -> None:
        raise MemoryError

    work, _, answers = started_work()
    state: Any = SimpleNamespace(rocks=SimpleNamespace(damage=None, get_all=get_all))
    work._store_work = StoreWork("n1", state, work._in_thread, print, StoreDelays(), float)

    await work._load_rows(LoadRows(group=1, ticket=7, rows=[b"row"]))

    assert answers.get_nowait() == RowsLoaded(1, 7)
    await work.stop()
