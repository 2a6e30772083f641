"""Tests that a node holds its directory itself: it stops when that is displaced, and leaves a new one alone."""

import asyncio
import errno
import fcntl
import os
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication.errors import DirectoryInUse, DiskFailed, NodeFailed, StorageError
from aegis_replication.log import HardState, LogWrite
from aegis_replication.storage import held_directory
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage, create_from_snapshots
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.inspection import Inspection
from tests.support import variants, virtual_time
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401

pytestmark = pytest.mark.usefixtures("small_segments")

IDENTITY = Identity("prod", "n1", 1)
VOTE = [LogWrite(1, 1, HardState(3, "n2"))]


def opened(path: Path, files: RealFiles | None = None) -> DirectoryStorage:
    storage = DirectoryStorage.open(path, IDENTITY, files=files)
    storage.recover()
    return storage


def contents(path: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in path.rglob("*") if each.is_file()}


def swap(path: Path) -> None:
    """Move a file or directory aside, and put a copy in its place."""
    aside = path.rename(path.with_name(f"{path.name}.aside"))
    with suppress(shutil.Error):  # RocksDB may delete an obsolete file during the copy, which goes on without it
        (shutil.copytree if aside.is_dir() else shutil.copy)(aside, path)


def empty(path: Path) -> None:
    for each in path.iterdir():
        (shutil.rmtree if each.is_dir() else os.remove)(each)


def repoint(link: Path) -> None:
    copy = shutil.copytree(link, link.with_name("copy"))
    link.unlink()
    link.symlink_to(copy)


# Each is applied to "link/data".
CHANGES: dict[str, Callable[[Path], object]] = {
    "deleted": shutil.rmtree,
    "renamed": lambda data: data.rename(data.with_name("moved")),
    "swapped": swap,
    "parent swapped": lambda data: swap(data.parent.resolve()),
    "link repointed": lambda data: repoint(data.parent),
    "emptied": empty,
    "log swapped": lambda data: swap(data / "log"),
    "log emptied": lambda data: empty(data / "log"),
    "segment swapped": lambda data: swap(data / "log" / "0000000001.wal"),
    "snapshots swapped": lambda data: swap(data / "snapshots"),
    "snapshots deleted": lambda data: shutil.rmtree(data / "snapshots"),
    "identity swapped": lambda data: swap(data / "identity"),
    "lock deleted": lambda data: os.remove(data / "lock"),
}


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """The path of a data directory, which leads through a link."""
    (tmp_path / "volume").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "volume")
    return tmp_path / "link" / "data"


@variants.quick("deleted")
@pytest.mark.parametrize("change", CHANGES)
def test_storage_changes_nothing_once_its_directory_is_displaced(data: Path, tmp_path: Path, change: str) -> None:
    files = RealFiles()
    storage = opened(data, files)
    storage.write(VOTE, durable=True)
    checked = max(data.stat().st_ctime_ns, (data / "log").stat().st_ctime_ns)
    while tmp_path.stat().st_ctime_ns <= checked:  # a change within a tick of the file system's clock is noticed later
        tmp_path.touch()

    CHANGES[change](data)
    before = contents(tmp_path)

    for call in (lambda: storage.write(VOTE, durable=True), storage.mark, storage.maintain):
        with pytest.raises(DiskFailed, match="was removed, moved or replaced while its node ran"):
            call()
    with pytest.raises(DiskFailed):
        storage.mark_sharded()
    with pytest.raises(OSError, match="removed or replaced while in use"):
        files.open(f"{data}/snapshots/1-1-1.tmp", "create")
    with pytest.raises(OSError, match="removed or replaced while in use"):
        files.unlink(f"{data}/log/reserve")
    storage.close()
    assert contents(tmp_path) == before


def test_close_writes_no_mark_into_a_displaced_directory(data: Path, tmp_path: Path) -> None:
    storage = opened(data)
    storage.write(VOTE, durable=True)
    os.remove(data / "lock")  # a node of an earlier release may be running on it now
    before = contents(tmp_path)

    storage.close()

    assert contents(tmp_path) == before


@variants.quick("snapshots")
@pytest.mark.parametrize("swapped", ["", "snapshots"])
def test_change_that_overlaps_a_swap_stays_in_the_old_directory(data: Path, monkeypatch, swapped: str) -> None:
    files = RealFiles()
    with closing(opened(data, files)):
        monkeypatch.setattr(held_directory, "_is_in_place", lambda held: True)  # as if the swap followed each check
        swap(data / swapped)
        before = contents(data / swapped)

        files.close(files.open(f"{data}/snapshots/1.tmp", "create"))
        files.rename(f"{data}/snapshots/1.tmp", f"{data}/snapshots/1.snap")

        assert files.list(f"{data}/snapshots") == ["1.snap"]
        assert contents(data / swapped) == before


@variants.quick("store")
@pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="RocksDB needs a pinned path")
@pytest.mark.parametrize("swapped", ["", "store"])
def test_disk_store_never_writes_into_a_new_directory(data: Path, swapped: str) -> None:
    pytest.importorskip("rocksdict")
    storage = opened(data)
    state = storage.open_store("disk")
    assert state is not None
    state.rocks.write([(b"key", b"value")])
    swap(data / swapped)
    before = contents(data / swapped)

    state.rocks.flush()
    with pytest.raises(DiskFailed, match="removed, moved or replaced"):
        storage.mark()
    with pytest.raises(DiskFailed, match="removed or replaced"):
        state.rocks.reset()
    storage.close()

    assert contents(data / swapped) == before


def test_harmless_changes_do_not_stop_the_storage(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: str) -> None:
        raise OSError(errno.EACCES, "a parent can't be entered")

    with closing(opened(data)) as storage:
        (data / "notes").write_text("mine")
        (data / "identity").touch()
        storage.mark_sharded()  # replaces the identity file
        storage.check_in_place()
        with monkeypatch.context() as patch:
            patch.setattr(os, "stat", refuse)
            storage.write(VOTE, durable=True)

    with closing(DirectoryStorage.open(data)) as storage:
        assert storage.recover()[1].hard_state == HardState(3, "n2")


@variants.quick("emptied")
@pytest.mark.parametrize("change", ["lock deleted", "emptied"])
def test_directory_stays_locked_without_its_lock_file(data: Path, change: str) -> None:
    with closing(opened(data)):
        CHANGES[change](data)

        for use in (opened, Inspection, lambda path: create_from_snapshots(str(path), IDENTITY, print)):
            with pytest.raises(DirectoryInUse, match="a node whose file 'lock' was deleted"):
                use(data)


def test_directory_in_use_names_the_remedies(data: Path) -> None:
    with closing(opened(data)), pytest.raises(DirectoryInUse, match="this process"):
        opened(data)
    with (data / "lock").open() as other_node:
        fcntl.flock(other_node, fcntl.LOCK_EX)
        (data / "lock").write_text("7")
        with pytest.raises(DirectoryInUse, match=r"process 7.*Don't delete.*workers.*reloader.*shared=True"):
            opened(data)


def test_directory_that_flock_has_locked_names_no_earlier_process(data: Path) -> None:
    opened(data).close()
    wrapper = os.open(data, os.O_RDONLY)
    fcntl.flock(wrapper, fcntl.LOCK_EX)

    with pytest.raises(DirectoryInUse, match="such as flock"):
        opened(data)
    os.close(wrapper)


def test_close_releases_the_lock_although_a_child_has_the_descriptors(data: Path) -> None:
    with closing(opened(data)) as storage:
        copies = [os.dup(each.descriptor) for each in storage._held._held.values()]

    opened(data).close()
    for copy in copies:
        os.close(copy)


def test_storage_outlives_the_working_directory_from_which_it_was_named(data: Path, monkeypatch) -> None:
    (release := data.parent / "release").mkdir()
    monkeypatch.chdir(release)

    with closing(opened(Path("..", data.name))) as storage:
        release.rmdir()

        storage.check_in_place()


def test_reader_of_a_copy_without_a_lock_file_excludes_nodes(data: Path) -> None:
    opened(data).close()
    os.remove(data / "lock")

    with Inspection(data), Inspection(data), pytest.raises(DirectoryInUse):
        opened(data)


def test_lock_file_excludes_earlier_releases_in_both_directions(data: Path) -> None:
    """They lock only that file."""
    earlier = RealFiles()
    with closing(opened(data)), pytest.raises(BlockingIOError):
        earlier.lock(f"{data}/lock", b"1")

    lock = earlier.lock(f"{data}/lock", b"1")
    with pytest.raises(DirectoryInUse, match="in use by process 1:"):
        opened(data)

    earlier.close(lock)
    opened(data).close()


def test_lock_file_suffices_where_a_directory_cannot_be_locked(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flock = fcntl.flock

    def flock_of_nfs(descriptor: int, operation: int) -> None:
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, "not open for writing")
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", flock_of_nfs)

    with closing(opened(data)), pytest.raises(DirectoryInUse):
        opened(data)


def test_error_names_the_whole_path(data: Path) -> None:
    opened(data).close()
    shutil.rmtree(data / "log")

    with closing(DirectoryStorage.open(data)) as storage, pytest.raises(StorageError, match=f"{data}/log"):
        storage.recover()


@pytest.mark.long
@pytest.mark.parametrize("is_idle", [False, True])
def test_database_fails_when_its_directory_is_swapped(data: Path, is_idle: bool) -> None:
    async def run() -> None:
        with suppress(NodeFailed):
            async with aegis.open(data) as db:
                await db.put("key", "value")
                await asyncio.sleep(5)
                swap(data)
                if not is_idle:
                    with pytest.raises(aegis.AegisError):
                        await db.put("key", "lost")
                failures.append(await asyncio.wait_for(db.wait_failed(), 2))

    failures: list[object] = []
    virtual_time.run(run())

    assert f"{data} was removed, moved or replaced" in str(failures[0])


@pytest.mark.long
def test_relative_path_is_resolved_when_the_database_is_created(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        monkeypatch.chdir(data.parent)
        db = aegis.open("data")
        monkeypatch.chdir("..")
        async with db:
            await db.put("key", "value")

    virtual_time.run(run())

    assert (data / "identity").exists()
