"""The applications of docs/how-to/web-frameworks.md work under real servers, on a shared directory or a cluster."""

import json
import re
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from aegis_replication import sync
from tests.support.free_ports import NOBODY, addresses
from tests.support.waiting import until

FLASK = """
from flask_app import app

client = app.test_client()
client.put("/carts/ada", data={"item": ["tea", "cup"]})
reply = client.get("/carts/ada")
print(reply.status_code, reply.json)
"""
DJANGO = """
import django
from django.conf import settings
from django.test import Client

settings.configure(ROOT_URLCONF="django_app", MIDDLEWARE=["django_app.AegisErrors"], ALLOWED_HOSTS=["testserver"])
django.setup()
reply = Client().get("/carts/ada")
print(reply.status_code, reply.json())
"""
CELERY = """
from database import db
from tasks import add_to_cart, app

folders = {"data_folder_in": "queue", "data_folder_out": "queue"}
app.conf.update(broker_url="filesystem://", broker_transport_options=folders)
db.count()  # the pool's processes are forked from a connected client
if __name__ == "__main__":
    for task_id, item in [("1", "tea"), ("1", "tea"), ("2", "cup")]:
        add_to_cart.apply_async(["ada", item], task_id=task_id)
"""
AT_IMPORT = """
import atexit

atexit.register(db.close)
for number in range(100):  # enough for a socket of the caller's own
    carts.put(f"default-{number}", ["bag"])
"""
BUSY_THREAD = """
from aegis_replication._base.loop_thread import background_thread

def work(loop):
    sum(range(20_000))
    loop.call_later(0.001, work, loop)

background_thread().call_function(work, background_thread().loop)
"""
PAUSED_THREAD = """
from tests.support.forks import pause_background_thread

atexit.register(pause_background_thread())  # the master resumes the thread before it closes the client
"""
COUNTER = """
import os

RELEASE = "old"


def visit():
    return f"{db.increment('visits')} {os.getpid()}"
"""
FLASK_COUNTER = """
from database import RELEASE, db, visit

app.get("/release")(lambda: RELEASE)
app.get("/visit")(visit)


@app.get("/slow")
def slow():
    with db.lock("slow", ttl=600) as held:
        db.put("entered", "yes")
        db.queue("go", str).get(timeout=120).ack()
        db.batch().fence(held).increment("slow").commit()
    return "done"
"""
DJANGO_COUNTER = """
from django.http import HttpResponse
from database import RELEASE, visit

urlpatterns.append(path("release", lambda request: HttpResponse(RELEASE)))
urlpatterns.append(path("visit", lambda request: HttpResponse(visit())))
"""
DJANGO_SETTINGS = """
SECRET_KEY = "test"
DEBUG = True
INSTALLED_APPS = ["shop"]
MIDDLEWARE = ["django_app.AegisErrors"]
ROOT_URLCONF = "django_app"
"""
UWSGI_COUNTER = """
from database import db


@app.before_request
def count_request():
    db.increment("requests")
"""
XDIST = """
import pytest
from database import db


@pytest.mark.parametrize("number", range(20))
def test_visit(number, worker_id):
    db.increment("visits")
    db.put(f"workers/{worker_id}", "")
"""
FLAGS = """
import os
from flags import flags, is_enabled, mirrors

print(is_enabled("sale"), flush=True)
if os.fork() == 0:
    is_enabled("sale")
    flags.put("sale", True)
    mirrors[os.getpid()].changed(timeout=120)
    print(is_enabled("sale"))
else:
    os.wait()
"""
ISOLATED = """
import os
import time
from pathlib import Path
from unittest import TestCase

from accounts import register, users, welcomes
from reset import reset_database


class First(TestCase):
    def test_data_is_empty_and_private(self):
        assert (users.count(), welcomes.stats().waiting) == (0, 0)
        user_id = register("Ada", "ada@example.org")
        Path(f"{os.getpid()}.process").touch()
        deadline = time.monotonic() + 60
        while len([*Path().glob("*.process")]) < int(os.environ["PROCESSES"]):  # so that parallel tests overlap
            assert time.monotonic() < deadline
            time.sleep(0.05)
        assert users.find_one(email="ada@example.org").key == user_id

    test_data_is_empty_again = test_data_is_empty_and_private


class Second(First):
    pass
"""
REAL_USER = """
from accounts import db, register

register("Ada", "ada@example.org")
db.close()
"""
OPEN = 'db = client_for(os.environ.get("SHOP_LOCATION", "data"))\n'


class Site:
    """The page's applications with a counter of visits, and the browsers that visit them."""

    def __init__(self, project) -> None:
        self._project = project
        self.page = project.copy_files("how-to/web-frameworks.md")
        (self.address,) = addresses(1)
        self.counts: list[int] = []
        self.workers: set[str] = set()
        self.log: Callable[[], str] = str
        project.environment["SHOP_LOCATION"] = f"aegis://{project.directory}/data?timeout=120"
        self.extend("database.py", COUNTER)
        self.extend("flask_app.py", FLASK_COUNTER)
        self.extend("django_app.py", DJANGO_COUNTER)

    def extend(self, name: str, source: str) -> None:
        """Append to a file of the project."""
        with (self._project.directory / name).open("a") as file:
            file.write(source)

    def start(self, command: str) -> None:
        """Start a server, and wait until it answers."""
        self.log = self._project.start(command)
        until("the server answers", self.answers)

    def answers(self, path: str = "carts/nobody") -> str | None:
        """Return the reply to a request that changes nothing; None if the server is starting or restarting."""
        try:
            return self.request(path)
        except HTTPError:
            raise
        except OSError, HTTPException:
            return None

    def request(self, path: str, data: bytes | None = None) -> str:
        """Send a GET request, or a PUT request with `data`, and return the reply."""
        request = Request(f"http://{self.address}/{path}", data, method="PUT" if data else "GET")
        with build_opener(ProxyHandler({})).open(request, timeout=120) as reply:
            return reply.read().decode().strip()

    def visit(self, times: int = 20) -> set[str]:
        """Send concurrent requests that each count once, and return the workers that have served them."""
        with ThreadPoolExecutor(4) as browsers:
            replies = [reply.split() for reply in browsers.map(self.request, ["visit"] * times)]
        self.counts += [int(count) for count, _ in replies]
        self.workers |= (workers := {worker for _, worker in replies})
        return workers

    def stop_and_check(self) -> None:
        """Stop the server. Check that each visit has counted once, and that the directory then opens as usual."""
        total = len(self.counts)
        assert self._project.run("aegis kv get visits --directory data --timeout 120").stdout == f"{total}\n"
        self._project.stop(self._project.processes[0])
        assert sorted(self.counts) == [*range(1, total + 1)]
        with sync.open(self._project.directory / "data", timeout=120) as db:
            assert int(db.get("visits").value) == total


@pytest.fixture
def site(project):
    return Site(project)


def example_of(page: str, first_line: str) -> str:
    """Return the code block of a page that begins with `first_line`."""
    return re.search(rf"^```python[^\n]*\n({first_line}\n.*?)^```", page, re.MULTILINE | re.DOTALL)[1]


def use_cluster(project, address: str) -> None:
    """Point the page's files at a cluster."""
    if not (project.directory / "database.py").exists():
        project.copy_files("how-to/web-frameworks.md")
    project.environment["SHOP_LOCATION"] = f"aegis://{address}?timeout={0.1 if address == NOBODY else 120}"


@pytest.fixture
def cluster(project):
    """A node that the page's files are configured for."""
    (address,) = addresses(1)
    use_cluster(project, address)
    with sync.open(listen=address, timeout=120) as db:
        yield db


def output_of(project, program: str) -> str:
    (project.directory / "program.py").write_text(program)
    ended = project.run("python program.py")
    ended.check_returncode()
    return ended.stdout


def test_django_reads_what_flask_wrote_to_a_cluster(project, cluster):
    assert output_of(project, FLASK) == "200 ['tea', 'cup']\n"
    assert output_of(project, DJANGO) == "200 ['tea', 'cup']\n"
    assert cluster.collection("carts/", list[str]).get("ada") == ["tea", "cup"]


@pytest.mark.parametrize("program", [FLASK, DJANGO], ids=["flask", "django"])
def test_unreachable_cluster_gives_503(project, program):
    use_cluster(project, NOBODY)

    assert output_of(project, program) == "503 {'error': 'Unavailable'}\n"


def test_django_project_registers_and_welcomes_an_address_once(project):
    project.run("django-admin startproject mysite .").check_returncode()
    site = Site(project)
    site.extend("mysite/settings.py", 'MIDDLEWARE.append("django_app.AegisErrors")\n')
    site.start(f"python manage.py runserver {site.address}")
    log = project.start("python worker.py")
    commands = re.findall(r"^\$ (curl .*)", site.page.replace("127.0.0.1:8000", site.address), re.MULTILINE)

    accepted, refused = [project.run(command).stdout for command in commands]
    with sync.open(project.directory / "data", shared=True, timeout=120) as db:
        until("no job is left", lambda: not db.queues())
    project.processes[1].terminate()

    assert list(json.loads(accepted)) == ["id"]
    assert f"/signup\n{refused}\n```" in site.page
    assert (project.processes[1].wait(120), log()) == (0, "welcome, ada@example.org\n")


@pytest.fixture
def real_directory(project) -> Path:
    """The data directory, with one user, of a Django project that follows the page's section on tests."""
    project.run("django-admin startproject mysite .").check_returncode()
    Site(project).extend("mysite/settings.py", 'AEGIS_LOCATION = BASE_DIR / "data"\n')
    output_of(project, REAL_USER)
    until("the node has ended", lambda: not project.shared_nodes())
    return project.directory / "data"


def files_of(directory: Path) -> dict[Path, tuple[int, bytes]]:
    """Return the time of the last change and the content of everything in a directory."""
    paths = [directory, *directory.rglob("*")]
    return {path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"") for path in paths}


@pytest.mark.parametrize(
    ("command", "processes", "summary"),
    [
        ("python manage.py test", 1, "Ran 5 tests"),
        ("python manage.py test --parallel 2", 2, "Ran 5 tests"),
        ("pytest test_isolated.py", 1, "4 passed"),
        ("pytest -p xdist -n 2 test_isolated.py", 2, "4 passed"),
    ],
)
def test_tests_of_an_application_use_empty_data_of_their_own(project, real_directory, command, processes, summary):
    set_up = "\n\nFirst.setUp = lambda self: reset_database()\n" if "manage.py" in command else ""
    (project.directory / "test_isolated.py").write_text(ISOLATED + set_up)
    if "manage.py" in command:
        page = project.copy_files("how-to/web-frameworks.md")
        project.edit("database.py", OPEN, example_of(page, "from aegis_replication.contrib.django import client"))
        project.edit("manage.py", "    try:", '    __import__("multiprocessing").set_start_method("spawn")\n    try:')
    before = files_of(real_directory)

    ended = project.run(f"PROCESSES={processes} PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 {command} 2>&1")

    assert (ended.returncode, summary in ended.stdout) == (0, True), ended.stdout
    assert files_of(real_directory) == before


def test_reset_refuses_to_empty_the_real_directory(project, real_directory):
    ended = project.run("python -m django test --settings mysite.settings 2>&1")

    assert "RuntimeError: this is the real database" in ended.stdout
    with sync.open(real_directory, shared=True, timeout=120) as db:
        assert db.count(prefix="users/") == 1


def test_flag_reloads_in_a_forked_worker(project, site):
    assert output_of(project, FLAGS) == "False\nTrue\n"


def test_celery_task_that_is_delivered_twice_has_one_effect(project, site):
    (project.directory / "queue").mkdir()
    output_of(project, CELERY)

    log = project.start("celery -A program worker -c 2 -l info --without-mingle --without-gossip")
    until("three deliveries have succeeded", lambda: log().count("succeeded") == 3)

    with sync.open(project.directory / "data", shared=True, timeout=120) as db:
        assert sorted(db.collection("carts/", list[str]).get("ada")) == ["cup", "tea"]


def test_recycled_workers_of_gunicorn_count_exactly_after_a_preload(project, site):
    site.extend("database.py", "db.count()  # the workers are forked from a connected client\n")
    site.start(f"gunicorn -w 3 -b {site.address} --preload --max-requests 10 --graceful-timeout 1 flask_app:app")
    nodes = project.shared_nodes()

    site.visit(100)

    assert len(site.workers) >= 10
    assert project.shared_nodes() == nodes
    site.stop_and_check()


def test_commands_reach_the_directory_of_a_running_server(project, site):
    """The server's workers are gevent's, whose sockets take another path to the node."""
    site.extend("database.py", "db.queue('mail', str).put('hello')\n")
    site.start(f"gunicorn -k gevent -w 1 -b {site.address} flask_app:app")
    site.visit()
    options = "--directory data --timeout 120"

    (queue,) = json.loads(project.run(f"aegis queue list -o json {options}").stdout)
    project.run(f"aegis backup shop.backup {options}").check_returncode()

    assert (queue["queue"], queue["waiting"]) == ("mail", 1)
    assert (project.directory / "shop.backup").stat().st_size
    assert "leader" in project.run(f"aegis status {options}").stdout
    site.stop_and_check()


@pytest.mark.parametrize("workers", [1, 3])
def test_gunicorn_counts_exactly_through_a_hup_during_requests(project, site, workers):
    site.start(f"gunicorn -w {workers} -b {site.address} --graceful-timeout 120 flask_app:app")
    until("each worker has served a request", lambda: site.visit() and len(site.workers) == workers)
    old_workers = set(site.workers)

    with ThreadPoolExecutor() as browsers, sync.open(project.directory / "data", shared=True, timeout=120) as db:
        slow = browsers.submit(site.request, "slow")
        until("a request holds the lock", lambda: db.get("entered"))
        visits = browsers.submit(until, "only new workers serve", lambda: not site.visit() & old_workers)
        project.processes[0].send_signal(signal.SIGHUP)
        visits.result()
        db.queue("go", str).put("")

        assert (slow.result(), db.get("slow").value) == ("done", b"1")
    # A worker that is still starting would miss the signal to stop.
    until("each new worker has served a request", lambda: site.visit() and len(site.workers) >= 2 * workers)
    assert "Traceback" not in site.log()
    site.stop_and_check()


@pytest.mark.parametrize("framework", ["flask", "django"])
def test_development_server_counts_exactly_through_a_reload(project, site, framework):
    (project.directory / "shop").mkdir()
    site.extend("shop/__init__.py", "")
    site.extend("shop/models.py", "from database import db\n")
    site.extend("settings.py", DJANGO_SETTINGS)
    site.extend("database.py", "db.count()  # the reloader's own process imports this too\n")
    commands = {
        "flask": f"flask --app flask_app run --debug --port {site.address.rpartition(':')[2]}",
        "django": f"python -m django runserver --settings settings {site.address}",
    }
    site.start(commands[framework])
    site.visit()

    project.edit("database.py", 'RELEASE = "old"', 'RELEASE = "newer"')

    def has_reloaded() -> bool:
        if (release := site.answers("release")) == "old" and "reloading" not in site.log():
            (project.directory / "database.py").touch()  # the reloader may have first seen the file after the edit
        return release == "newer"

    until("the new code serves", has_reloaded)
    site.visit()

    assert len(site.workers) >= 2
    assert "Traceback" not in site.log()
    site.stop_and_check()


def test_workers_of_xdist_count_exactly(project, site):
    site.extend("test_visits.py", XDIST)
    (project.directory / "conftest.py").unlink()  # these tests share the real directory on purpose

    project.run("PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 pytest -p xdist -n 2 test_visits.py").check_returncode()

    until("the node has ended", lambda: not project.shared_nodes())
    with sync.open(project.directory / "data", timeout=120) as db:
        assert (db.get("visits").value, db.count(prefix="workers/")) == (b"20", 2)


@pytest.mark.parametrize(
    ("option", "background", "is_shared"),
    [
        pytest.param("--lazy-apps", BUSY_THREAD, True, id="as shown"),
        pytest.param("--py-call-uwsgi-fork-hooks", BUSY_THREAD, True, id="with fork hooks"),
        pytest.param("", PAUSED_THREAD, True, id="without fork hooks"),
        pytest.param("", PAUSED_THREAD, False, id="without fork hooks, on a cluster"),
    ],
)
def test_workers_of_uwsgi_keep_their_calls_apart_after_calls_at_import(
    request, project, site, option, background, is_shared
):
    """Without either option, a worker hangs if the background thread runs during its fork, as the page warns."""
    cluster = None if is_shared else request.getfixturevalue("cluster")
    (command,) = re.findall(r"^uwsgi .*", site.page, re.MULTILINE)
    site.extend("database.py", AT_IMPORT + background)
    site.extend("flask_app.py", UWSGI_COUNTER)
    project.environment["PYTHONPATH"] = str(Path(__file__).parents[3])
    log = project.start(command.replace("127.0.0.1:8000", site.address).replace("--lazy-apps", option))
    until("the workers have started", lambda: log().count("spawned uWSGI worker") == 4)
    users, replies = [], []

    def serve_more_users() -> set[str]:
        """Send concurrent requests, wait until they are logged, and return the workers that have served any so far."""
        users.extend(new := [f"user-{len(users) + number}" for number in range(200)])
        with ThreadPoolExecutor(8) as browsers:
            replies.extend(browsers.map(lambda user: site.request(f"carts/{user}", f"item={user}".encode()), new))
        until("all requests are logged", lambda: log().count("[pid: ") == len(users))
        return set(re.findall(r"\[pid: (\d+)", log()))

    # A worker that is still starting would miss the signal, and one that is in a request would skip `atexit`.
    until("each worker has served a request", lambda: len(serve_more_users()) == 4)
    assert len(project.shared_nodes()) == is_shared
    project.processes[0].terminate()

    assert replies == [f'["{user}"]' for user in users]
    assert project.processes[0].wait(120) == 0
    assert not re.findall("Traceback|NO MERCY", log()), log()
    until("the node has ended", lambda: not project.shared_nodes())
    with nullcontext(cluster) if cluster else sync.open(project.directory / "data", timeout=120) as db:
        assert db.collection("carts/", list[str]).get_many(users) == [[user] for user in users]
        assert int(db.get("requests").value) == len(users)
