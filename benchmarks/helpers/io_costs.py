"""Measure what this machine's kernel takes to send a packet, to receive it, and to flush a write."""

import os
import select
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean, median

from aegis_replication.log import Kind, LogWrite
from aegis_replication.log.frames import make_entry
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from helpers.virtual_time import Cost, IoCosts

SMALL_BYTES, LARGE_BYTES = 256, 32 * 1024
SAMPLES = 400
PAUSE_SECONDS = 0.001  # between two flushes: in a tight loop they are several times cheaper than in a node

_ECHO = """
import socket, sys
peer, size = socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2])
while data := peer.recv(size, socket.MSG_WAITALL):
    peer.sendall(data)
"""


def measure_io(writers: int) -> IoCosts:
    """Return the costs of loopback TCP, and of the disk of temporary files if `writers` nodes share it."""
    small, large = ([*_packet_seconds(size), *_flush_seconds(size, writers)] for size in (SMALL_BYTES, LARGE_BYTES))
    slopes = [max(high - low, 0.0) / (LARGE_BYTES - SMALL_BYTES) for low, high in zip(small, large, strict=True)]
    return IoCosts(*map(Cost, small, slopes))


def _packet_seconds(size: int) -> list[float]:
    """Return the seconds of a send, a wake, a receive and a delivery, from round trips to an echo process."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        near, far = socket.create_connection(server.getsockname()), server.accept()[0]
    for each in (near, far):
        each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    command, packet, samples = [sys.executable, "-S", "-c", _ECHO, str(far.fileno()), str(size)], bytes(size), []
    with far, subprocess.Popen(command, pass_fds=[far.fileno()]), near, select.epoll() as poll:
        poll.register(near, select.EPOLLIN)
        near.sendall(packet)
        near.recv(size, socket.MSG_WAITALL)  # the echo process has started
        for _ in range(SAMPLES):
            began, before = time.perf_counter(), time.thread_time()
            near.sendall(packet)
            sent = time.thread_time()
            poll.poll()
            woken = time.thread_time()
            near.recv(size, socket.MSG_WAITALL)
            received = time.thread_time()
            one_way = (time.perf_counter() - began) / 2
            samples.append((sent - before, woken - sent, received - woken, one_way - (received - before)))
    return [max(median(column), 0.0) for column in zip(*samples, strict=True)]


def _flush_seconds(size: int, writers: int) -> list[float]:
    """Return the CPU time and the waiting time of a flush, while `writers` processes append to logs on one disk."""
    with ProcessPoolExecutor(writers, mp_context=get_context("spawn")) as pool:
        samples = [sample for own in pool.map(_append_to_log, [size] * writers) for sample in own]
    return [max(fmean(column), 0.0) for column in zip(*samples, strict=True)]  # only some appends prepare a segment


def _append_to_log(size: int) -> list[tuple[float, float]]:
    """Return the CPU time and waiting time of appends to a production log, with the preparation of its segments."""
    payload, samples = os.urandom(size), []
    with (
        tempfile.TemporaryDirectory(prefix="aegis-flush-") as directory,
        closing(DirectoryStorage.open(directory, Identity("aegis", "n1", 1))) as storage,
    ):
        storage.recover()
        for index in range(1, SAMPLES + 1):
            write = LogWrite(1, index, entries=(make_entry(1, 1, index, Kind.COMMANDS, payload, count=1, stamp=index),))
            time.sleep(PAUSE_SECONDS)
            queued, began, before = _run_queue_seconds(), time.perf_counter(), time.thread_time()
            storage.write([write], durable=True)
            storage.maintain()
            used = time.thread_time() - before
            samples.append((used, time.perf_counter() - began - used - (_run_queue_seconds() - queued)))
    return samples


def _run_queue_seconds() -> float:
    """Return how long this thread has waited for a core, which is no part of a flush. Needs Linux."""
    return int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9
