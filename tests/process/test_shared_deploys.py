"""Deploys beside a shared directory: its node runs the latest code that a connected process has."""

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

import aegis_replication
from aegis_replication import sync
from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._base.system.posix.node_process import LOCK_DESCRIPTOR
from aegis_replication._server import shared_process
from aegis_replication.log import FORMAT_PREVIOUS
from tests.process.copies import ORIGINAL
from tests.support import disk_extra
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
        return %s
"""

IN_NODE = "import os, time\nif 'AEGIS_SHARED_NODE' in os.environ: "

WITHOUT_DEV_FD = """
import os
listdir = os.listdir
os.listdir = lambda path=".": listdir("/missing" if path == "/dev/fd" else path)
"""

WORKER = """
import json, os, sys
from aegis_replication import sync
from shop import Till

classes = {"machines": {"machines": [Till]}, "state_machine": {"state_machine": Till}, "script": {}}[sys.argv[2]]
db = sync.open(sys.argv[1], shared=True, timeout=120, **classes, **json.loads(os.environ.get("SETTINGS", "{}")))
till = db.machine(Till)
calls = {"add": lambda: till.add(1), "take": lambda: till.add(-1), "release": till.release, "close": db.close}
calls["count"] = lambda: db.increment("count")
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

    def other_installation(self) -> str:
        """Return a folder with a copy of this package, as another virtual environment has it."""
        package = Path(aegis_replication.__file__).parent
        shutil.copytree(package, self.folder / "environment" / package.name)
        return str(self.folder / "environment")

    def command(self, *words: str) -> subprocess.CompletedProcess:
        """Run `aegis` on the data directory."""
        return ORIGINAL.run(*words, "--directory", str(self.data), timeout=2 * HUNG_SECONDS, text=True)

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


@pytest.mark.parametrize("kind", ["machines", pytest.param("state_machine", marks=long)])
def test_release_stops_serving_when_its_last_process_closes(site, kind):
    worker = site.start(site.install(1), kind)
    assert worker("add") == 1
    check = site.start(site.install(2), kind)
    assert (check("add"), worker("release")) == (2, 2)

    check("close")

    assert (worker("release"), worker("add")) == (1, 3)


@long
@pytest.mark.parametrize("is_connected", [True, False])
def test_release_stops_serving_when_its_last_process_is_killed(site, is_connected):
    worker = site.start(site.install(1))
    worker("add")
    check = site.start(site.install(2))
    assert check("release") == 2
    assert not is_connected or worker("release") == 2
    files = SharedFiles(str(site.data))

    check.process.kill()
    check.process.wait()
    until("the hold ends", lambda: not is_connected or not files.ask("connect classes").wishes["code"]["opened_ns"])

    assert worker("release") == 1


@long
@pytest.mark.parametrize(("kind", "has_package"), [("machines", False), ("machines", True), ("state_machine", False)])
def test_worker_whose_release_was_deleted_keeps_the_node_of_a_migration(site, kind, has_package):
    variables = {"PYTHONPATH": site.other_installation()} if has_package else {}
    worker = site.start(old := site.install(1), kind, **variables)
    assert worker("add") == 1
    migration = site.start(site.install(2), kind)
    assert (migration("add"), worker("add")) == (2, 3)
    for folder in (old, *variables.values()):
        shutil.rmtree(folder)

    migration("close")

    assert (worker("add"), worker("release")) == (4, 2)
    assert site.start(site.install(3), kind)("release") == 3


@long
def test_new_release_serves_again_after_an_old_job_although_an_old_worker_stays(site):
    old = site.start(first := site.install(1))
    old("add")
    new = site.start(site.install(2))
    new("add")
    job = site.start(first)
    assert (job("release"), old("release"), new("release")) == (1, 1, 1)

    job("close")

    assert (new("release"), old("release")) == (2, 2)


@long
def test_wrong_cluster_is_refused_although_a_later_process_has_started_the_node(site):
    wrong = site.start(site.install(1), "script", SETTINGS='{"cluster": "staging"}')
    wrong("wait")

    with sync.open(site.data, shared=True, cluster="live", timeout=HUNG_SECONDS):
        assert "staging" in wrong("count")


@long
@pytest.mark.parametrize(("kind", "settings"), [("state_machine", "{}"), ("machines", '{"shards": 2}')])
def test_status_of_an_idle_directory_is_healthy(site, kind, settings):
    application = site.start(site.install(1), kind, SETTINGS=settings)
    application("add"), application("close")

    done = site.command("status")

    assert (done.returncode, done.stderr) == (0, "")


@long
def test_node_outlasts_its_starter_while_another_process_has_its_code(site):
    starter, other = site.start(release := site.install(1)), site.start(release)
    starter("add"), other("add")
    node = node_of(site.data)

    starter("close")

    assert (other("add"), node_of(site.data)) == (3, node)


@long
def test_new_release_serves_again_once_a_recycled_old_worker_has_gone(site):
    new = site.start(site.install(2))
    assert new("release") == 2
    recycled = site.start(site.install(1))

    assert (recycled("release"), recycled("close")) == (1, None)

    assert new("release") == 2


@long
@pytest.mark.parametrize("kind", ["machines", "state_machine"])
def test_script_runs_its_own_class_only_while_no_application_is_connected(site, kind):
    worker, waiting = site.start(release := site.install(1), kind), site.start(release, kind)
    waiting("wait"), worker("add")
    script = site.start(site.install(2), "script")
    assert (script("add"), script("release")) == (2, 1)

    worker("close")

    assert (script("add"), script("release")) == (3, 2)
    assert (waiting("release"), script("release"), script("add")) == (1, 1, 4)


@long
@pytest.mark.parametrize("price", ["0", "10"])
def test_script_that_supplies_a_class_keeps_no_variables_in_service(site, price):
    release = site.install(1, "import os; PRICE = int(os.environ['PRICE'])")
    (release / "shop.py").write_text((release / "shop.py").read_text().replace("return 1", "return PRICE"))
    script, before = site.start(release, "script", PRICE=price), site.start(release, PRICE="10")
    assert (script("release"), before("release"), script("release")) == (int(price), 10, 10)

    before("close")

    assert site.start(release, PRICE="20")("release") == 20


@long
def test_script_learns_why_it_cannot_supply_a_class(site):
    script = site.start(site.install(1, IN_NODE + "exit('set SHOP_URL')"), "script")

    error = script("add")

    assert error.startswith("InvalidCommand")
    assert "set SHOP_URL" in error
    assert script("count") == 1


@long
def test_job_with_classes_restarts_no_node_that_only_scripts_use(site):
    first, script = site.start(release := site.install(1)), site.start(release, "script")
    assert (first("add"), script("count")) == (1, 1)
    node = node_of(site.data)

    first("close")
    second = site.start(release)

    assert (second("add"), node_of(site.data)) == (2, node)


@long
def test_restart_brings_new_variables_although_a_script_keeps_the_node_running(site):
    release = site.install(1, "import os; PRICE = int(os.environ['PRICE'])")
    (release / "shop.py").write_text((release / "shop.py").read_text().replace("return 1", "return PRICE"))
    before, script = site.start(release, PRICE="10"), site.start(release, "script", PRICE="0")
    assert (before("release"), script("count")) == (10, 1)

    before("close")

    assert site.start(release, PRICE="20")("release") == 20


@long
def test_classes_get_the_variables_of_the_application_although_a_script_was_first(site):
    release = site.install(1, "import os; PRICE = int(os.environ.get('PRICE', 0))")
    (release / "shop.py").write_text((release / "shop.py").read_text().replace("return 1", "return PRICE"))
    before = site.start(release, PRICE="5")
    before("add"), before("close")
    assert site.start(release, "script")("count") == 1

    assert site.start(release, PRICE="5")("release") == 5


@long
@pytest.mark.parametrize("store", ["memory", "disk"])
def test_script_of_another_installation_uses_the_running_node(site, store):
    """It therefore neither raises the entry format, nor needs the node's extras."""
    if store == "disk":
        disk_extra.skip_without_rocksdict()
    Path(installation := site.other_installation(), "rocksdict.py").write_text("raise ImportError")
    with sync.open(site.data, shared=True, store=store, timeout=HUNG_SECONDS):
        node = node_of(site.data)

        assert site.start(site.install(1), "script", PYTHONPATH=installation)("count") == 1

        assert node_of(site.data) == node


@long
def test_application_gets_its_settings_although_a_later_script_has_started_the_node(site):
    with contextlib.closing(sync.open(site.data, shared=True, value_bytes=4 << 20, timeout=HUNG_SECONDS)) as db:
        assert site.start(site.install(1), "script", PYTHONPATH=site.other_installation())("count") == 1

        assert db.put("large", bytes(2 << 20))


@long
def test_node_starts_on_a_system_without_dev_fd(site):
    (release := site.install(1)).joinpath("sitecustomize.py").write_text(WITHOUT_DEV_FD)

    assert site.start(release, PYTHONPATH=str(release))("add") == 1


@long
@pytest.mark.parametrize("commands", [0, 2])
def test_command_leaves_the_state_of_an_idle_state_machine_whole(site, commands):
    application = site.start(release := site.install(1), "state_machine")
    application("release"), [application("add") for _ in range(commands)], application("close")
    shutil.rmtree(release)

    assert "no keys and values" in site.command("kv", "put", "key", "value").stderr
    assert site.command("backup", str(site.folder / "nightly.backup")).returncode == 0

    assert site.start(site.install(2), "state_machine")("add") == commands + 1
    shutil.move(site.data, site.folder / "before")
    sync.restore(site.folder / "nightly.backup", site.data, cluster="restored")
    assert site.start(site.install(2), "state_machine")("add") == commands + 1


@long
def test_command_keeps_the_entry_format_and_the_limit_of_an_idle_application(site):
    settings = {"shared": True, "format_highest": FORMAT_PREVIOUS, "value_bytes": 8 << 20, "timeout": HUNG_SECONDS}
    with sync.open(site.data, **settings) as db:
        db.put("large", "x" * (6 << 20))

    assert len(site.command("kv", "get", "large").stdout.strip()) == 6 << 20

    with sync.open(site.data, **settings) as db:
        assert db.delete("large")


@long
def test_state_machine_replaces_the_node_of_a_script(site):
    application = site.start(release := site.install(1), "state_machine")
    application("add"), application("close")
    assert "no keys and values" in site.start(release, "script")("count")

    assert site.start(release, "state_machine")("add") == 2


@long
def test_rollback_returns_after_a_worker_of_the_bad_release_has_restarted_the_node(site):
    bad = site.start(site.install(2))
    assert bad("release") == 2
    good = site.start(site.install(1))
    assert good("release") == 1

    kill_nodes(site.data)
    bad("release")

    assert (good("release"), bad("release")) == (1, 1)


@long
def test_rollback_to_the_running_code_prevails_over_a_release_that_has_made_no_call(site):
    assert site.start(first := site.install(1))("release") == 1
    bad = site.start(site.install(2))
    bad("wait")
    assert site.start(first)("release") == 1

    assert bad("release") == 1


@long
def test_command_backs_up_an_idle_directory_without_importing_its_classes(site):
    application = site.start(site.install(1))
    application("add"), application("close")
    site.install(1, "raise SystemExit")

    done = site.command("backup", str(site.folder / "nightly.backup"))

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
    marks = "from aegis_replication._server import shared_node as n; n.write_notes = lambda *_: "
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
        os.dup2(os.open(os.devnull, os.O_RDONLY), LOCK_DESCRIPTOR)
        shared_process.become_owner(SharedFiles(root), 4711, 4711, [])

    monkeypatch.setattr(os, "access", lambda *_, **__: can_read_python)
    with tempfile.TemporaryDirectory(dir="/tmp") as root:  # pytest's own folder is closed to other users
        os.chown(root, 4711, 4711)
        process = multiprocessing.get_context("fork").Process(target=become_owner, args=[root])
        process.start()
        process.join()

        assert process.exitcode == 0
        assert {each.stat().st_uid for each in Path(root).rglob("*")} == {owner}
