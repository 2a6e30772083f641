"""Processes that share a directory on Windows, and their node, which is a process too."""

import contextlib
import importlib
import os
import shutil
import signal
import socket
import subprocess
import sys
import venv

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._base.system.windows import local_sockets
from aegis_replication._client.sharing.client import READS_PER_CHECK
from tests.support.waiting import HUNG_SECONDS, until

WORKER = """
import sys
from aegis_replication import sync
with sync.open(sys.argv[1], shared=True, timeout=60) as db:
    for line in sys.stdin:
        for _ in range(int(line)):
            print(db.increment("count"), flush=True)
"""

TILL = """
import ctypes, sys
import aegis_replication as aegis

class Till(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @aegis.query
    def surroundings(self) -> tuple[str, int]:
        return sys.prefix, ctypes.windll.kernel32.GetConsoleCP()
"""


@pytest.fixture
def data(tmp_path):
    """Yield the path of a directory, and kill the node that a failed test may leave there."""
    yield (path := tmp_path / "données du café")
    with contextlib.suppress(OSError):
        kill_node(path)


@pytest.fixture
def start(data):
    """Yield a function that starts a program with the directory as its argument."""

    def start(program=WORKER, python=sys.executable, **options):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = started.enter_context(subprocess.Popen([python, "-c", program, data], text=True, **pipes, **options))
        started.callback(process.kill)
        return process

    with contextlib.ExitStack() as started:
        yield start


def address_of(data, name="control"):
    return local_sockets._read_address(f"{data}/shared/{name}")


def node_of(data):
    return address_of(data).process


def kill_node(data):
    with local_sockets.watch_listener(f"{data}/shared/control") as wait_for_exit:
        os.kill(node_of(data), signal.SIGTERM)  # which is TerminateProcess
        wait_for_exit()


def order(worker, count):
    print(count, file=worker.stdin, flush=True)


def results(worker, count):
    return [int(worker.stdout.readline()) for _ in range(count)]


def test_racing_processes_elect_one_node_and_lose_no_write_when_it_is_killed(data, start):
    workers = [start() for _ in range(3)]
    for worker in workers:
        order(worker, 1)
    counts = [count for worker in workers for count in results(worker, 1)]
    first = node_of(data)
    assert "ERROR" not in (data / "shared/node.log").read_text("utf-8")

    for worker in workers:
        order(worker, 200)
    counts += results(workers[0], 10)
    kill_node(data)
    for worker in workers:
        order(worker, 1)
    for worker, left in zip(workers, (191, 201, 201)):
        counts += results(worker, left)

    assert sorted(counts) == [*range(1, 607)]
    assert node_of(data) != first


def test_node_survives_its_starter_and_ends_without_clients(data, start):
    starter = start()
    order(starter, 1)
    results(starter, 1)
    other = start()
    order(other, 1)
    results(other, 1)
    node = node_of(data)

    starter.kill()
    assert starter.communicate(timeout=HUNG_SECONDS)[0] == ""  # so the node has no copy of its pipe
    order(other, 1)
    assert (results(other, 1), node_of(data)) == ([3], node)

    other.kill()
    until("the node ends", lambda: not (data / "shared/control").exists())


async def test_caller_without_the_secret_cannot_use_or_stop_the_node_and_close_frees_the_directory(data):
    def answer_to_stranger(name):
        with socket.create_connection(("127.0.0.1", address_of(data, name).port), HUNG_SECONDS) as stranger:
            stranger.sendall(b"stop\n".ljust(64))
            return stranger.recv(1)

    async with aegis.open(data, shared=True, timeout=HUNG_SECONDS) as db:
        await db.put("key", "value")
        assert answer_to_stranger("control") == answer_to_stranger("clients") == b""
        assert not SharedFiles(str(data)).ask("state").is_stopping
        for _ in range(READS_PER_CHECK + 2):
            assert (await db.get("key")).value == b"value"
        assert db._repeated_reads

    shutil.rmtree(data)


def test_repeated_read_shows_each_change_also_after_a_kill_of_the_node(data):
    def read_until_repeated():
        before = reader._inner._repeated_reads
        [value] = {reader.get("key").value for _ in range(READS_PER_CHECK + 2)}
        assert reader._inner._repeated_reads > before
        return value

    with contextlib.ExitStack() as opened:
        reader, writer, idle = (opened.enter_context(sync.open(data, shared=True, timeout=60)) for _ in range(3))
        for _ in range(READS_PER_CHECK + 2):
            idle.get("key")  # it keeps the first table mapped
        for value in (b"first", b"changed", b"after the kill"):
            if value == b"after the kill":
                kill_node(data)
            writer.put("key", value)
            assert read_until_repeated() == value
        assert idle.get("key").value == b"after the kill"


def test_node_runs_classes_without_a_console_in_its_starters_virtual_environment(data, start, tmp_path, monkeypatch):
    (tmp_path / "till.py").write_text(TILL)
    venv.create(tmp_path / "env", system_site_packages=True)
    program = """
import sys, till
from aegis_replication import sync
with sync.open(sys.argv[1], shared=True, timeout=60, machines=[till.Till]) as db:
    print(db.machine(till.Till).add(5), *db.machine(till.Till).surroundings(), sep="|", flush=True)
    input()
"""
    starter = start(program, tmp_path / "env/Scripts/python.exe", cwd=tmp_path)

    assert starter.stdout.readline() == f"5|{tmp_path / 'env'}|0\n"
    assert not SharedFiles(str(data))._is_starting()  # a launcher would keep the lock


def test_script_calls_a_class_before_and_after_its_last_holder_closes(data, tmp_path, monkeypatch):
    (tmp_path / "held_till.py").write_text(TILL)
    monkeypatch.syspath_prepend(tmp_path)
    till = importlib.import_module("held_till").Till

    with contextlib.ExitStack() as opened:
        starter, holder = (
            opened.enter_context(sync.open(data, shared=True, timeout=60, machines=[till])) for _ in range(2)
        )
        plain, node = opened.enter_context(sync.open(data, shared=True, timeout=60)), node_of(data)
        starter.close()
        assert (holder.machine(till).add(2), plain.machine(till).add(3), node_of(data)) == (2, 5, node)

        holder.close()
        assert plain.machine(till).add(1) == 6


def test_start_raises_the_error_that_the_node_reports(data):
    with sync.open(data), pytest.raises(aegis.DirectoryInUse):
        sync.open(data, shared=True).start()
