"""Flushes move to a helper process while the disk is slow, and back to the node if the helper fails."""

import asyncio
import contextlib
import errno
import os
import select
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_replication._base.system.files import sync_descriptor
from aegis_replication.errors import DiskFailed
from aegis_replication.log import Kind, LogWrite, make_entry
from aegis_replication.storage import flush, flush_helper
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.flush import (
    Flusher,
    FlushHelperError,
    HelperProcess,
    can_flush_in_background,
    find_python,
)
from aegis_replication.storage.flush_policy import FlushPolicy
from tests.support import variants

aside_only = pytest.mark.skipif(not can_flush_in_background(), reason="descriptors can't be passed here")


# --- the policy -----------------------------------------------------------------------------------------------------


def test_fast_flushes_stay_inline() -> None:
    policy = FlushPolicy()

    changes = [policy.record(0.2 if count % 150 else 30.0) for count in range(1, 3000)]

    assert not any(changes)
    assert policy.mode == "inline"


def test_flushes_move_to_helper_when_over_one_percent_are_slow() -> None:
    policy = FlushPolicy()

    changes = [change for count in range(1, 1500) if (change := policy.record(11.0 if count % 40 == 0 else 0.2))]

    assert policy.mode == "aside"
    assert changes == [
        "the disk is slow (more than 1 in 100 flushes took over 10 ms): a helper process flushes the log from now on"
    ]


def test_flushes_that_are_too_short_to_delay_a_heartbeat_stay_inline() -> None:
    policy = FlushPolicy()

    assert not any(policy.record(9.0 if count % 10 == 0 else 0.6) for count in range(3000))


def test_single_stall_moves_flushes_to_helper_immediately() -> None:
    policy = FlushPolicy(stall_ms=150.0)

    assert policy.record(149.0) is None
    change = policy.record(151.0)

    assert policy.mode == "aside"
    assert change == (
        "the disk is slow (a flush took 151 ms, the limit is 150 ms): a helper process flushes the log from now on"
    )


def test_flushes_return_inline_with_exponential_backoff() -> None:
    policy = FlushPolicy()
    waits = []
    for _ in range(4):
        policy.record(1000.0)
        assert policy.mode == "aside"
        count = 0
        while policy.mode == "aside":
            policy.record(0.3)
            count += 1
        waits.append(count)

    assert waits == [1024, 2048, 4096, 8192]


def test_occasional_slow_flushes_prevent_return_to_inline() -> None:
    policy = FlushPolicy()
    policy.record(1000.0)

    for count in range(5000):
        policy.record(5.0 if count % 50 == 0 else 0.3)

    assert policy.mode == "aside"


def test_flushes_stay_inline_when_mode_is_fixed() -> None:
    policy = FlushPolicy(can_change=False)

    assert policy.record(10_000.0) is None
    assert policy.mode == "inline"


@pytest.mark.long
@given(st.lists(st.floats(0.0, 20.0), min_size=1, max_size=1500))
def test_percentiles_and_slow_counts_agree_with_a_sorted_list(elapsed: list[float]) -> None:
    policy = FlushPolicy(can_change=False)
    for value in elapsed:
        policy.record(value)
    last = sorted(elapsed[-1024:])

    assert policy.percentiles_ms() == (last[len(last) // 2], last[min(len(last) * 99 // 100, len(last) - 1)])
    assert policy._over == sum(value > 10.0 for value in last)


# --- the helper process ---------------------------------------------------------------------------------------------


@pytest.fixture
def helper() -> Iterator[HelperProcess]:
    process = HelperProcess(find_python())
    while not process.has_answered:
        wait_readable(process)
        process.read_finished_flushes()
    yield process
    process.close()


def wait_readable(helper: HelperProcess) -> None:
    readable, _, _ = select.select([helper], [], [], 60.0)
    assert readable, "the flush helper hangs"


@aside_only
def test_a_helper_flushes_several_files_and_answers_in_order(helper: HelperProcess, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context((tmp_path / f"f{count}").open("wb")) for count in range(3)]
        for file in files:
            file.write(b"bytes")
            file.flush()
        numbers = [helper.request_flush([file.fileno() for file in files[: count + 1]]) for count in range(3)]

        answers: list[tuple[int, int]] = []
        while len(answers) < 3:
            wait_readable(helper)
            answers += helper.read_finished_flushes()

    assert answers == [(number, 0) for number in numbers]
    assert numbers == [1, 2, 3]


@aside_only
def test_helper_reports_flush_errors(helper: HelperProcess) -> None:
    reading, writing = os.pipe()  # a pipe can't be flushed

    number = helper.request_flush([writing])
    wait_readable(helper)
    answers = helper.read_finished_flushes()

    assert [answer[0] for answer in answers] == [number]
    assert answers[0][1] != 0
    for descriptor in (reading, writing):
        os.close(descriptor)


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="limits of another process can't be set here")
def test_helper_reports_emfile_when_it_cannot_receive_descriptor(helper: HelperProcess, tmp_path: Path) -> None:
    """The kernel drops the descriptor and sets a flag. Ignoring the flag would report a flush that never happened."""
    import resource

    with (tmp_path / "f").open("wb") as file:
        helper.request_flush([file.fileno()])
        wait_readable(helper)
        assert helper.read_finished_flushes() == [(1, 0)]
        resource.prlimit(helper.pid, resource.RLIMIT_NOFILE, (3, 3))  # standard input, output and error

        helper.request_flush([file.fileno()])
        wait_readable(helper)

        assert helper.read_finished_flushes() == [(2, errno.EMFILE)]


@aside_only
def test_helper_does_not_leak_descriptors(helper: HelperProcess, tmp_path: Path) -> None:
    with (tmp_path / "f").open("wb") as file:
        for _ in range(100):
            helper.request_flush([file.fileno()])
            wait_readable(helper)
            helper.read_finished_flushes()
    if sys.platform == "linux":
        assert len(os.listdir(f"/proc/{helper.pid}/fd")) < 8


@aside_only
def test_helper_death_during_flush_raises_flush_helper_error(helper: HelperProcess, tmp_path: Path) -> None:
    with (tmp_path / "f").open("wb") as file:
        os.kill(helper.pid, signal.SIGKILL)
        with contextlib.suppress(FlushHelperError):  # it may be dead already
            helper.request_flush([file.fileno()])
        wait_readable(helper)
        with pytest.raises(FlushHelperError, match="has exited"):
            take_until_it_fails(helper)


@aside_only
def test_helper_replies_are_delivered_before_its_exit_is_reported(helper: HelperProcess, tmp_path: Path) -> None:
    with (tmp_path / "f").open("wb") as file:
        number = helper.request_flush([file.fileno()])
        wait_readable(helper)
        os.kill(helper.pid, signal.SIGKILL)
        helper._process.wait()

    assert helper.read_finished_flushes() == [(number, 0)]
    with pytest.raises(FlushHelperError, match="has exited"):
        helper.read_finished_flushes()


def take_until_it_fails(helper: HelperProcess) -> None:
    while True:
        wait_readable(helper)
        helper.read_finished_flushes()


@aside_only
def test_helper_ignores_sigint_and_sigterm(helper: HelperProcess, tmp_path: Path) -> None:
    with (tmp_path / "f").open("wb") as file:
        helper.request_flush([file.fileno()])
        wait_readable(helper)
        helper.read_finished_flushes()  # it has started, so its handlers are in place

        os.kill(helper.pid, signal.SIGINT)
        os.kill(helper.pid, signal.SIGTERM)
        number = helper.request_flush([file.fileno()])
        wait_readable(helper)

        assert helper.read_finished_flushes() == [(number, 0)]


@pytest.mark.long
@aside_only
def test_helper_exits_when_its_socket_closes(helper: HelperProcess) -> None:
    helper.close()
    if helper._reaper is not None:
        helper._reaper.join(60)

    assert helper._process.returncode == 0


@aside_only
def test_close_does_not_block_on_hung_helper(helper: HelperProcess) -> None:
    os.kill(helper.pid, signal.SIGSTOP)  # as in a flush that doesn't return: it can't see that its socket has ended

    helper.close()

    assert helper._process.returncode is None
    assert helper._reaper is not None
    helper._reaper.join(60)
    assert helper._process.returncode == -signal.SIGKILL


def test_the_helper_imports_nothing_of_the_package() -> None:
    source = Path(flush_helper.__file__).read_text(encoding="utf-8")

    assert "aegis_replication" not in source


# --- the flusher ----------------------------------------------------------------------------------------------------


def entry_write(index: int) -> LogWrite:
    return LogWrite(1, index, entries=(make_entry(1, 1, index, Kind.COMMANDS, b"x" * 3000, count=1),))


class SlowDisk:
    """A data directory, and the flusher of its node."""

    def __init__(self, path: Path) -> None:
        self.storage = DirectoryStorage.open(path, Identity("c", "n1", 1), segment_bytes=128 * 1024)
        self.storage.recover()
        self.flusher = Flusher(self.storage, asyncio.get_running_loop(), stall_ms=150.0)
        self.written = 0

    def stall(self) -> None:
        """Report a slow inline flush."""
        self.flusher.count_inline_flush(1000.0)

    def helped(self) -> HelperProcess:
        """Wait for the helper's first answer, and return the helper."""
        helper = self.flusher._helper
        assert helper is not None
        while not helper.has_answered:
            wait_readable(helper)
            self.flusher._on_readable()
        return helper

    def begin_flush(self) -> "asyncio.Future[DiskFailed | None]":
        """Write an entry and start a background flush. Return a future for its completion."""
        self.written += 1
        ended: asyncio.Future[DiskFailed | None] = asyncio.get_running_loop().create_future()
        self.storage.write([entry_write(self.written)], durable=False)
        self.flusher.start(ended.set_result)
        return ended

    @property
    def is_flushed(self) -> bool:
        return self.storage._wal.flushed_position == self.storage._wal.end


@pytest.fixture
async def disk(tmp_path: Path) -> AsyncIterator[SlowDisk]:
    disk = SlowDisk(tmp_path / "data")
    yield disk
    disk.flusher.close()
    disk.storage.close()


def program(path: Path, script: str) -> str:
    """Write this shell script to an executable file, and return its path."""
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return str(path)


@pytest.mark.long
@aside_only
async def test_background_flush_makes_earlier_writes_durable(disk: SlowDisk) -> None:
    disk.stall()
    disk.helped()
    storage, loop = disk.storage, asyncio.get_running_loop()

    for first in range(1, 400, 20):
        ended: asyncio.Future[DiskFailed | None] = loop.create_future()
        storage.write([entry_write(index) for index in range(first, first + 10)], durable=False)
        _, position = storage.begin_flush()
        disk.flusher.start(ended.set_result)
        storage.write([entry_write(index) for index in range(first + 10, first + 20)], durable=False)
        assert await ended is None
        assert position <= storage._wal.flushed_position < storage._wal.end
    storage.mark()
    nothing: asyncio.Future[DiskFailed | None] = loop.create_future()
    disk.flusher.start(nothing.set_result)

    assert await nothing is None
    assert storage.stats().flush_mode == "aside"


@pytest.mark.long
@aside_only
async def test_flush_of_too_many_files_for_helper_runs_inline(disk: SlowDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aegis_replication.storage.flush_helper.DESCRIPTORS_MAX", 1)
    disk.stall()
    disk.helped()
    disk.storage.write([entry_write(index) for index in range(1, 61)], durable=False)
    disk.written = 60

    assert await disk.begin_flush() is None
    assert disk.is_flushed


@pytest.mark.long
@aside_only
async def test_flushes_stay_inline_until_the_helper_has_answered(disk: SlowDisk) -> None:
    disk.stall()

    assert disk.flusher.is_inline
    assert disk.storage.stats().flush_mode == "inline"
    disk.helped()
    assert disk.storage.stats().flush_mode == "aside"


@aside_only
async def test_failed_background_flush_fails_the_storage(disk: SlowDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    disk.stall()
    disk.helped()
    reading, writing = os.pipe()
    monkeypatch.setattr(disk.storage, "begin_flush", lambda: ([writing], 1))

    error = await disk.begin_flush()

    assert isinstance(error, DiskFailed)
    with pytest.raises(DiskFailed, match="the disk refused to flush the log"):
        disk.storage.write([entry_write(2)], durable=True)
    for descriptor in (reading, writing):
        os.close(descriptor)


@variants.quick("exits", "garbles", "unstartable")
@aside_only
@pytest.mark.parametrize(
    ("script", "trouble"),
    [
        ("exit 3", "has exited"),
        (
            f"exec {sys.executable} -c 'import os, sys; os.write(int(sys.argv[1]), b\"ready to flush!\")' $4",
            "sent an unexpected reply",
        ),
        ("exec sleep 60", "didn't respond within 0 s"),
        (None, "can't be started"),
    ],
    ids=["exits", "garbles", "hangs", "unstartable"],  # the default ids would depend on the path of Python
)
async def test_broken_helper_falls_back_to_inline_flushes(
    disk: SlowDisk,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    script: str | None,
    trouble: str,
) -> None:
    python = program(tmp_path / "python3", script) if script else str(tmp_path)  # a directory can't be run
    monkeypatch.setattr(flush, "find_python", lambda: python)
    monkeypatch.setattr(flush, "_ANSWER_SECONDS", 0.0 if "sleep" in (script or "") else 60.0)

    given_up = asyncio.Event()
    forget = Flusher._forget_helper
    monkeypatch.setattr(Flusher, "_forget_helper", lambda flusher: (forget(flusher), given_up.set()))

    disk.stall()
    await given_up.wait()

    assert trouble in caplog.text
    assert disk.flusher.is_inline
    assert await disk.begin_flush() is None
    assert disk.is_flushed
    disk.stall()
    assert disk.flusher._helper is None, "the next one has to wait"


@aside_only
async def test_node_completes_flush_inline_when_helper_dies(disk: SlowDisk) -> None:
    disk.stall()
    helper = disk.helped()
    os.kill(helper.pid, signal.SIGSTOP)
    ended = disk.begin_flush()

    os.kill(helper.pid, signal.SIGKILL)

    assert await ended is None
    assert disk.is_flushed
    assert disk.flusher.is_inline


@aside_only
async def test_background_flush_with_nothing_to_flush_succeeds(disk: SlowDisk) -> None:
    disk.stall()
    disk.helped()
    disk.storage.mark()
    ended = asyncio.get_running_loop().create_future()

    disk.flusher.start(ended.set_result)

    assert await ended is None


@aside_only
async def test_node_completes_flush_inline_when_helper_can_open_no_file(disk, monkeypatch):
    disk.stall()
    monkeypatch.setattr(disk.helped(), "read_finished_flushes", lambda: [(1, errno.EMFILE)])

    assert await disk.begin_flush() is None
    assert disk.is_flushed


@aside_only
async def test_disk_error_is_not_lost_when_helper_dies(disk: SlowDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel reports an error once per open file, so the node must not reuse the file that the helper had."""
    disk.stall()
    helper = disk.helped()
    os.kill(helper.pid, signal.SIGSTOP)
    ended = disk.begin_flush()
    lent, _ = disk.storage.begin_flush()

    def refuse(_files: RealFiles, handle: int) -> None:
        if handle not in lent:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(RealFiles, "sync", refuse)
    os.kill(helper.pid, signal.SIGKILL)

    assert isinstance(await ended, DiskFailed)


@pytest.mark.long
@aside_only
async def test_a_helper_that_died_idle_is_replaced_after_a_pause(
    disk: SlowDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flush, "_PAUSE_SECONDS", 0.0)
    disk.flusher._helper_backoff_seconds = 0.0
    disk.stall()
    first = disk.helped()
    os.kill(first.pid, signal.SIGKILL)
    first._process.wait()  # and the loop has not looked yet

    assert await disk.begin_flush() is None
    disk.flusher.count_inline_flush(1.0)
    second = disk.helped()

    assert second.pid != first.pid
    assert await disk.begin_flush() is None


# --- which program runs the helper ----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["uwsgi", "uwsgi_python3", "seats-server", "", None])
def test_find_python_skips_non_python_executable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str | None
) -> None:
    own = program(tmp_path / name, "exit 0") if name else name
    monkeypatch.setattr(sys, "executable", own)

    assert os.path.basename(find_python()).startswith("python")


def test_find_python_finds_nothing_in_frozen_application(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)

    assert find_python() == ""


@aside_only
async def test_missing_interpreter_keeps_flushes_inline_and_is_logged_once(
    disk: SlowDisk, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(flush, "find_python", lambda: "")

    disk.stall()
    disk.stall()

    assert disk.flusher.is_inline
    assert caplog.text.count("no Python interpreter is available to start a flush helper") == 1


@aside_only
@pytest.mark.parametrize(("elapsed_ms", "level"), [(20.0, "INFO"), (151.0, "WARNING")])
async def test_slow_disk_causes_warnings_only_if_a_flush_stalls(disk, monkeypatch, caplog, elapsed_ms, level):
    monkeypatch.setattr(flush, "find_python", lambda: "")
    caplog.set_level("INFO", "aegis.storage")

    for _ in range(40):
        disk.flusher.count_inline_flush(elapsed_ms)

    assert [record.levelname for record in caplog.records] == [level, level]


@pytest.mark.posix("imitates the fcntl of macOS")
@pytest.mark.parametrize("flush_file", [sync_descriptor, flush_helper.flush_one])
@pytest.mark.parametrize("code", ["ENOTSUP", "ENOTTY", "EINVAL", "EIO"])
def test_macos_uses_fsync_only_if_a_full_flush_is_unsupported(monkeypatch, flush_file, code):
    with monkeypatch.context() as patch:
        patch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
        patch.setattr("fcntl.fcntl", Mock(side_effect=OSError(getattr(errno, code), code)))
        patch.setattr(os, "fsync", fsync := Mock())
        patch.setattr(sys, "platform", "darwin")

        with pytest.raises(OSError, match=code) if code == "EIO" else contextlib.nullcontext():
            flush_file(7)

    assert fsync.called == (code != "EIO")
