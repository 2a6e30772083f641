"""Slow pipes and files don't block the event loop."""

import asyncio
import errno
import io
import os
import threading
from contextlib import closing
from itertools import count
from unittest.mock import Mock

import pytest

from aegis_replication._client.admin.file_work import in_thread
from aegis_replication.cli.progress import BarProgress
from aegis_replication.cli.reading import read_lines
from aegis_replication.cli.streams import BATCH_ITEMS_MAX, BATCHES_MAX, CHUNK_BYTES, ReadAhead, read_up_to, write_all


@pytest.fixture(params=["blocking", pytest.param("non-blocking", marks=pytest.mark.posix("needs select on a pipe"))])
def pipe(request):
    ends = os.pipe()
    if request.param == "non-blocking":
        for end in ends:
            os.set_blocking(end, False)
    with open(ends[0], "rb") as source, open(ends[1], "wb", buffering=0) as sink:
        yield source, sink


@pytest.mark.parametrize("is_seekable", [False, True])  # as a pipe claims to be on Windows
async def test_lines_arrive_while_the_pipe_pauses(pipe, is_seekable):
    source, sink = pipe
    source.seekable = lambda: is_seekable
    sink.write(b"key,value\na,1\nb,2\nc")
    lines = ReadAhead(source, lambda stream: read_lines(stream, "-", "csv"))
    lines.start()

    before = [(await lines.take()).key for _ in range(2)]
    asyncio.get_running_loop().call_soon(sink.write, b",3\n")
    after = await lines.take()
    sink.close()

    assert (before, after.key, await lines.take()) == ([b"a", b"b"], b"c", None)


async def test_stop_wakes_a_task_that_waits_for_the_pipe(pipe):
    source, sink = pipe
    sink.write(b"key,value\na,1\n")
    lines = ReadAhead(source, lambda stream: read_lines(stream, "-", "csv"))
    lines.start()
    await lines.take()

    asyncio.get_running_loop().call_soon(lines.stop)

    assert await lines.take() is None


async def test_read_ahead_is_bounded_and_in_order():
    numbers = count()
    ahead = ReadAhead(io.BytesIO(), lambda _: numbers)
    ahead.start()

    taken = [await ahead.take() for _ in range(5000)]
    parsed = next(numbers)
    ahead.stop()

    assert taken == list(range(5000))
    assert parsed <= 5000 + (BATCHES_MAX + 1) * BATCH_ITEMS_MAX


async def test_read_ahead_holds_few_large_items(tmp_path):
    with (tmp_path / "large").open("w+b", buffering=0) as source:
        source.truncate(20 * CHUNK_BYTES)
        ahead = ReadAhead(source, lambda stream: iter(lambda: stream.read1(CHUNK_BYTES), b""))
        ahead.start()

        await ahead.take()
        read_bytes = source.tell()
        ahead.stop()

    assert read_bytes <= (BATCHES_MAX + 3) * CHUNK_BYTES


async def test_loop_runs_while_an_output_pipe_is_full(pipe):
    source, sink = pipe
    data = bytes(range(256)) * 8192

    _, received = await asyncio.gather(write_all(sink, data), asyncio.to_thread(read_up_to, source, len(data)))

    assert received == data


async def test_cancellation_waits_for_a_file_operation():
    finish = threading.Event()
    task = asyncio.create_task(in_thread(finish.wait))

    for _ in range(5):
        await asyncio.sleep(0)
        task.cancel()
    ended_early = task.done()
    finish.set()
    await asyncio.wait([task])

    assert (ended_early, task.cancelled()) == (False, True)


def test_progress_bar_ignores_a_closed_terminal(monkeypatch):
    with closing(BarProgress()) as shown, monkeypatch.context() as patch:
        patch.setattr(shown._rich.console, "print", printing := Mock(side_effect=OSError(errno.EIO, "hung up")))

        shown.say("an index will be marked as unbuilt")

    printing.assert_called_once()
