"""A forked child doesn't disturb its parent's database, and holds none of its files or sockets."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.errors import DirectoryInUse, InvalidArgument
from aegis_replication.state_machine.commands import Put
from tests.support.free_ports import addresses

pytestmark = pytest.mark.skipif(
    not hasattr(os, "fork") or sys.platform == "darwin", reason="no fork here that is safe with threads"
)


@contextmanager
def child(work: Callable[[], str] = lambda: "") -> Iterator[str]:
    """Fork a process that runs `work` and lives until the block ends. Yield the result of `work`."""
    reading, writing = os.pipe()
    process = os.fork()
    if process == 0:
        try:
            os.write(writing, (work() or "-").encode())
            signal.pause()
        finally:
            os._exit(1)
    os.close(writing)
    try:
        yield os.read(reading, 4096).decode()
    finally:
        os.kill(process, signal.SIGKILL)
        os.waitpid(process, 0)
        os.close(reading)


def open_files() -> str:
    """Return the open files and sockets of this process, one per line."""
    found = []
    for number in os.listdir("/proc/self/fd"):
        try:
            found.append(os.readlink(f"/proc/self/fd/{number}"))
        except FileNotFoundError:
            continue
    return "\n".join(sorted(found))


@pytest.mark.long
@pytest.mark.parametrize("own_thread", [False, True])
async def test_child_keeps_neither_the_directory_nor_the_ports(tmp_path: Path, own_thread: bool) -> None:
    peers, listen = addresses(2)
    options = {"peers": {"n1": peers}, "listen": listen, "own_thread": own_thread, "timeout": 60.0}
    db = aegis.open(tmp_path, **options)
    await db.start()
    await db.put("k", "v")

    with child():
        await db.close()
        async with aegis.open(tmp_path, **options) as again:
            found = await again.get("k")

    assert found is not None
    assert found.value == b"v"


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_child_inherits_no_file_or_socket_of_a_node_or_client(tmp_path: Path) -> None:
    peers, listen = addresses(2)
    before = set(open_files().split("\n"))
    async with (
        aegis.open(tmp_path, peers={"n1": peers}, listen=listen, http="127.0.0.1:0", timeout=60.0),
        aegis.connect(listen, timeout=60.0) as client,
    ):
        await client.put("k", "v")
        here = set(open_files().split("\n"))

        with child(open_files) as there:
            held = set(there.split("\n")) & (here - before)
            assert await client.put("k", "w") == 2  # the parent's connections go on

    assert str(tmp_path) in "\n".join(here)
    assert not [each for each in held if "socket" in each or str(tmp_path) in each]


async def test_using_the_parents_database_in_a_child_raises(tmp_path: Path) -> None:
    async with aegis.open(tmp_path) as db:
        await db.put("k", "v")

        def use() -> str:
            asyncio.events._set_running_loop(None)
            with pytest.raises(InvalidArgument) as raised:
                asyncio.run(db.get("k"))
            return str(raised.value)

        with child(use) as said:
            assert f"opened in process {os.getpid()}, and this process was forked from it" in said
            assert "open or connect again after the fork" in said


@pytest.mark.long
async def test_using_the_parents_raft_node_in_a_child_raises() -> None:
    async with aegis.RaftNode(aegis.RaftConfig(), cluster="forked") as node:
        await node.wait_leader(timeout=60)

        def use() -> str:
            asyncio.events._set_running_loop(None)
            with pytest.raises(InvalidArgument) as raised:
                asyncio.run(node.propose(Put(b"k", b"v")))
            return str(raised.value)

        with child(use) as said:
            assert f"opened in process {os.getpid()}, and this process was forked from it" in said


def test_child_may_open_a_database_of_its_own(tmp_path: Path) -> None:
    with sync.open(tmp_path / "parent") as db:
        db.put("k", "v")

        def use() -> str:
            with pytest.raises(aegis.AegisError, match="fork"):
                db.get("k")
            with pytest.raises(DirectoryInUse, match=f"in use by process {os.getppid()}: stop that process first"):
                sync.open(tmp_path / "parent").start()
            with sync.open(tmp_path / "child") as own:
                own.put("k", "w")
                return (own.get("k") or pytest.fail("lost")).value.decode()

        with child(use) as said:
            assert said == "w"
            assert (db.get("k") or pytest.fail("lost")).value == b"v"


def test_context_exit_in_a_child_leaves_the_parents_database_open(tmp_path: Path) -> None:
    with sync.open(tmp_path) as db:
        db.put("k", "v")
        process = os.fork()
        if process == 0:
            with contextlib.suppress(BaseException):
                db.__exit__(None, None, None)
                os._exit(3)
            os._exit(1)
        _, status = os.waitpid(process, 0)

        assert os.waitstatus_to_exitcode(status) == 3
        assert db.put("k", "w") == 2


def test_killed_parent_releases_the_directory_although_its_child_lives(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    holder = os.fork()
    if holder == 0:
        db = sync.open(tmp_path)
        db.start()
        db.put("k", "v")
        if os.fork() == 0:
            os.write(writing, str(os.getpid()).encode())
        signal.pause()
        os._exit(1)
    os.close(writing)
    grandchild = int(os.read(reading, 20))
    os.close(reading)
    with pytest.raises(DirectoryInUse, match=f"in use by process {holder}"):
        sync.open(tmp_path).start()

    os.kill(holder, signal.SIGKILL)
    os.waitpid(holder, 0)

    with sync.open(tmp_path) as db:
        found = db.get("k")
    os.kill(grandchild, signal.SIGKILL)
    assert found is not None
    assert found.value == b"v"
