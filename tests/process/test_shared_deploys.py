"""Deploys beside a shared directory: its node runs the latest code, whichever process has to start it."""

import ast
import contextlib
import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from aegis_replication import sync
from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._server import shared_process
from tests.process.copies import ORIGINAL
from tests.support.shared_nodes import kill_nodes, no_node_left, node_of, node_processes
from tests.support.waiting import HUNG_SECONDS, until

long = pytest.mark.long

SHOP = """
from aegis_replication import sync

class Till(sync.StateMachine):
    total: int = 0

    @sync.command
    def add(self, amount: int) -> int:
        assert amount > 0
        self.total += amount
        return self.total

    @sync.query
    def release(self) -> int:
        return %d
"""

IN_NODE = "import os, time\nif 'AEGIS_SHARED_NODE' in os.environ: "

WORKER = """
import sys
from aegis_replication import sync
from shop import Till

db = sync.open(sys.argv[1], shared=True, timeout=120, **{sys.argv[2]: [Till] if sys.argv[2] == "machines" else Till})
till = db.machine(Till)
calls = {"add": lambda: till.add(1), "take": lambda: till.add(-1), "release": till.release, "close": db.close}
calls["wait"] = int  # returns once the database is open
for line in sys.stdin:
    try:
        print(repr(calls[line.strip()]()), flush=True)
    except sync.AegisError as error:
        print(repr(f"{type(error).__name__}: {error}"), flush=True)
"""


class Worker:
    """A process of one release. Calling it makes one of WORKER's calls, and returns the result or the error's text."""

    def __init__(self, process: subprocess.Popen) -> None:
        self.process = process

    def __call__(self, name: str):
        print(name, file=self.process.stdin, flush=True)
        return ast.literal_eval(self.process.stdout.readline())


class Site:
    """The releases of an application, and its data directory."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder, self.data, self._stack = folder, folder / "data", stack

    def install(self, number: int, extra: str = "") -> Path:
        """Write the module of a release, and return its folder."""
        (release := self.folder / f"release{number}").mkdir(exist_ok=True)
        (release / "shop.py").write_text(SHOP % number + extra)
        return release

    def start(self, release: Path, kind: str = "machines", **variables: str) -> Worker:
        """Start a worker in the folder of its release."""
        command = [sys.executable, "-B", "-c", WORKER, str(self.data), kind]
        options = {"cwd": release, "env": os.environ | variables, "text": True}
        process = self._stack.enter_context(subprocess.Popen(command, stdin=-1, stdout=-1, **options))
        self._stack.callback(process.kill)
        return Worker(process)


@pytest.fixture
def site(tmp_path):
    with no_node_left(tmp_path / "data"), contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack)


def test_idle_worker_starts_the_code_of_a_migration_that_has_ended(site):
    worker = site.start(site.install(1))
    assert worker("add") == 1
    migration = site.start(site.install(2))
    assert (migration("add"), migration("close")) == (2, None)

    assert (worker("release"), worker("add")) == (2, 3)


@long
def test_rollback_stays_in_force_when_a_worker_of_the_bad_release_restarts_the_node(site):
    first = site.install(1)
    assert site.start(first)("release") == 1
    bad = site.start(site.install(2))
    assert bad("release") == 2
    assert site.start(first)("release") == 1

    kill_nodes(site.data)

    assert bad("release") == 1


@long
def test_rollback_to_the_running_code_prevails_over_a_release_that_has_made_no_call(site):
    assert site.start(first := site.install(1))("release") == 1
    bad = site.start(site.install(2))
    bad("wait")
    assert site.start(first)("release") == 1

    assert bad("release") == 1


@long
def test_starter_that_cannot_import_the_recorded_code_leaves_the_record(site):
    worker, other = site.start(first := site.install(1), SECRET="1"), site.start(first)
    worker("wait"), other("wait")
    migration = site.start(site.install(2, "import os; os.environ['SECRET']"), SECRET="1")
    migration("add"), migration("close")

    assert (other("release"), other("close")) == (1, None)

    assert worker("release") == 2


@long
def test_worker_starts_its_own_code_after_the_recorded_release_was_removed(site):
    worker = site.start(site.install(1))
    worker("add")
    migration = site.start(removed := site.install(2))
    migration("add"), migration("close")

    shutil.rmtree(removed)

    assert worker("release") == 1


@long
@pytest.mark.parametrize("kind", ["machines", "state_machine"])
def test_command_backs_up_a_directory_whose_application_has_no_node(site, kind):
    application = site.start(site.install(1, IN_NODE + "time.sleep(6)"), kind)  # longer than the default timeout
    application("add"), application("close")

    words = "backup", str(site.folder / "nightly.backup"), "--directory", str(site.data)
    done = ORIGINAL.run(*words, timeout=2 * HUNG_SECONDS, text=True)

    assert done.returncode == 0, done.stderr


@long
def test_node_starts_for_a_worker_whose_working_directory_is_gone(site):
    (scratch := site.folder / "scratch").mkdir()
    worker = site.start(scratch, PYTHONPATH=str(site.install(1)))
    worker("add")
    scratch.rmdir()
    kill_nodes(site.data)

    assert worker("add") == 2


@long
def test_node_starts_for_a_worker_whose_sockets_have_a_default_timeout(site):
    assert site.start(site.install(1, "import socket; socket.setdefaulttimeout(600)"))("add") == 1


@long
def test_node_ignores_the_optimize_flag_of_its_starter(site):
    assert "AssertionError" in site.start(site.install(1), PYTHONOPTIMIZE="1")("take")


@long
def test_corrected_release_starts_after_a_release_whose_import_hangs(site):
    hung = site.start(release := site.install(1, IN_NODE + "os.mkdir('importing'); time.sleep(3600)"))
    print("add", file=hung.process.stdin, flush=True)
    until("the node imports the class", (release / "importing").exists)

    hung.process.kill()

    until("the node ends with its starter", lambda: not node_processes(site.data))
    assert "Timeout" not in (site.data / "shared" / "node.log").read_text()
    assert site.start(site.install(2))("add") == 1


@long
def test_call_names_the_exit_of_a_module_in_the_node(site):
    assert "SystemExit('set SHOP_URL')" in site.start(site.install(1, IN_NODE + "exit('set SHOP_URL')"))("add")


@long
def test_running_worker_learns_without_a_timeout_why_the_node_cannot_start(site):
    worker = site.start(site.install(1))
    worker("add")
    site.install(1, "import missing_dependency")
    kill_nodes(site.data)

    error = worker("release")

    assert "missing_dependency" in error
    assert "timed out" not in error


@long
@pytest.mark.parametrize("is_created_again", [False, True])
def test_call_says_that_the_directory_was_removed(site, is_created_again):
    worker = site.start(release := site.install(1))
    worker("add")
    shutil.rmtree(site.data)
    until("the node ends", lambda: not node_processes(site.data))
    if is_created_again:
        assert site.start(release)("add") == 1

    error = worker("add")

    assert "was removed or replaced while it was in use" in error
    assert "timed out" not in error


@long
def test_new_link_to_a_module_keeps_the_node(site):
    site.start(release := site.install(1))("add")
    node = node_of(site.data)

    os.link(release / "shop.py", site.folder / "link")

    assert (site.start(release)("add"), node_of(site.data)) == (2, node)


@long
def test_plain_open_waits_for_a_node_whose_starter_has_gone(site):
    marks = "from aegis_replication._server.shared_node import SharedNode as N; N._save_record = lambda _: "
    worker = site.start(release := site.install(1, IN_NODE + marks + "(os.mkdir('loaded'), time.sleep(1))"))
    print("add", file=worker.process.stdin, flush=True)
    until("the node has the directory", (release / "loaded").exists)
    worker.process.kill()

    with sync.open(site.data) as db:
        assert db.put("key", "value")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(("can_read_python", "owner"), [(True, 4711), (False, 0)])
def test_node_that_root_starts_creates_the_files_of_the_directorys_owner(can_read_python, owner, monkeypatch):
    def become_owner(root):
        os.dup2(os.open(os.devnull, os.O_RDONLY), shared_process.LOCK_DESCRIPTOR)
        shared_process.become_owner(SharedFiles(root), 4711, 4711, [])

    monkeypatch.setattr(os, "access", lambda *_, **__: can_read_python)
    with tempfile.TemporaryDirectory(dir="/tmp") as root:  # pytest's own folder is closed to other users
        os.chown(root, 4711, 4711)
        process = multiprocessing.get_context("fork").Process(target=become_owner, args=[root])
        process.start()
        process.join()

        assert process.exitcode == 0
        assert {each.stat().st_uid for each in Path(root).rglob("*")} == {owner}
