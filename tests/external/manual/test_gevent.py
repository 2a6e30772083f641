"""The blocking API works under gevent: in gunicorn and Celery workers, beside Django's ORM, and across a fork."""

import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from aegis_replication import sync
from tests.support.free_ports import addresses
from tests.support.shared_nodes import no_node_left
from tests.support.waiting import until

SHOP = """
import os

import django
from celery import Celery
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path

from aegis_replication import sync

settings.configure(
    ROOT_URLCONF="shop",
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
db = sync.connect(os.environ["AEGIS_ENDPOINTS"], timeout=120)
app = Celery("shop", broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue"}


@app.task(name="visit")
def visit():
    with db.lock("visits"), connection.cursor() as cursor:
        cursor.execute("SELECT 1")
        return db.increment("visits", cursor.fetchone()[0])


urlpatterns = [
    path("orm", lambda request: HttpResponse(str(visit.run()))),
    path("keys", lambda request: HttpResponse(str(db.increment("visits")))),
]
application = get_wsgi_application()
"""
PATCHED = """
from gevent import monkey

monkey.patch_all()

import asyncio, os
import gevent
from aegis_replication import sync
"""


@pytest.fixture
def db(project):
    """A node for the module `shop`, which reaches it by a host name, so that the lookup runs under gevent too."""
    (address,) = addresses(1)
    project.environment["AEGIS_ENDPOINTS"] = address.replace("127.0.0.1", "localhost")
    (project.directory / "shop.py").write_text(SHOP)
    with sync.open(listen=address, timeout=120) as db:
        yield db


def output_of(project, program):
    (project.directory / "program.py").write_text(PATCHED + program)
    ended = project.run("timeout 120 python program.py")
    ended.check_returncode()
    return ended.stdout


@pytest.mark.parametrize(
    ("preload", "page"),
    [("", "orm"), ("--preload -c patched.py", "orm"), ("--preload", "keys")],
    ids=["plain", "patched before the preload", "patched after the preload"],
)
def test_gunicorn_workers_serve_concurrent_requests(project, db, preload, page):
    """Django's ORM itself fails if it is imported before gevent's patches."""
    (address,) = addresses(1)
    (project.directory / "patched.py").write_text(PATCHED)
    # A worker that is still starting misses SIGTERM, and gunicorn then waits for the graceful timeout.
    log = project.start(f"gunicorn -k gevent -w 2 -b {address} --graceful-timeout 1 {preload} shop:application")
    until("gunicorn listens", lambda: "Listening at" in log())
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def visit(_):
        with opener.open(f"http://{address}/{page}") as reply:
            return int(reply.read())

    with ThreadPoolExecutor(10) as pool:
        assert sorted(pool.map(visit, range(30))) == [*range(1, 31)]


def test_celery_worker_uses_the_client_beside_the_orm(project, db):
    (project.directory / "queue").mkdir()
    project.run("python -c 'import shop; [shop.visit.delay() for _ in range(10)]'").check_returncode()

    log = project.start("celery -A shop worker -P gevent -c 5 -l info --without-mingle --without-gossip")
    until("ten tasks have ended", lambda: log().count("succeeded") + log().count("raised") >= 10)

    assert db.get("visits").value == b"10"


@pytest.mark.parametrize("store", ["memory", "disk"])
def test_embedded_node_hides_its_event_loop_and_keeps_the_process_priority(project, store):
    program = f"""
loops, priority = set(), os.nice(0)

def look():
    while True:
        loops.add(asyncio._get_running_loop())
        gevent.sleep(0.0001)

looking = gevent.spawn(look)
with sync.open("data", store={store!r}, timeout=60) as db:
    gevent.joinall([gevent.spawn(db.increment, "n") for _ in range(50)], raise_error=True)
    db.backup("copy.backup")
    looking.kill()
    print(loops, asyncio.run(asyncio.sleep(0, "ran")), db.get("n").value, os.nice(0) - priority)
"""
    assert output_of(project, program) == "{None} ran b'50' 0\n"


def test_gevent_timeout_cancels_a_waiting_call(project, db):
    program = """
db = sync.connect(os.environ["AEGIS_ENDPOINTS"], timeout=60)
with db.watch("never") as watch, gevent.Timeout(0.05, False):
    next(watch)
print(db.increment("n"))
"""
    assert output_of(project, program) == "1\n"


def test_client_works_after_a_greenlet_is_killed_at_any_step_of_a_call(project, db):
    program = """
db = sync.connect(os.environ["AEGIS_ENDPOINTS"], timeout=60)
for steps in range(20):
    db.increment("n")
    caller = gevent.spawn(db.get, "other")
    for _ in range(steps):
        gevent.sleep(0)
    caller.kill()
print(db.increment("n"))
"""
    assert output_of(project, program) == "21\n"


def test_lock_is_released_after_a_greenlet_is_killed_at_any_step(project, db):
    program = """
db = sync.connect(os.environ["AEGIS_ENDPOINTS"], timeout=60)
lock = db.lock("job", ttl=600, timeout=60)
gevent.get_hub().NOT_ERROR += (gevent.Timeout,)

def contend():
    while True:
        with lock:
            gevent.sleep(0)

for steps in range(60):
    holder = gevent.spawn(contend)
    for _ in range(steps):
        gevent.sleep(0.0001)
    holder.kill(gevent.Timeout() if steps % 2 else gevent.GreenletExit)
    with lock as held:
        db.batch().fence(held).increment("n").commit()
print(db.get("n").value)
"""
    assert output_of(project, program) == "b'60'\n"


def test_parents_event_loop_does_not_run_in_a_forked_child(project, db):
    program = """
from aegis_replication._base.loop_thread import background_thread

db, parent, ticks = sync.connect(os.environ["AEGIS_ENDPOINTS"], timeout=60), os.getpid(), set()

def tick():
    ticks.add(os.getpid())
    asyncio.get_running_loop().call_later(0.0001, tick)

background_thread().call_function(tick)
db.increment("n")
if child := os.fork():
    os.waitpid(child, 0)
    print(db.increment("n"))
else:
    for _ in range(20):
        db.increment("n")
    print(ticks == {parent}, flush=True)
    os._exit(0)
"""
    assert output_of(project, program) == "True\n22\n"


def test_grpc_is_refused_under_gevent(project):
    program = f"""
try:
    sync.connect("grpc://{addresses(1)[0]}").get("k")
except sync.ConfigError as error:
    print(error)
"""
    assert "gevent has patched this process: use TCP" in output_of(project, program)


def test_shared_node_starts_although_the_module_of_a_class_patches_for_gevent(tmp_path):
    module = """
from gevent import monkey
monkey.patch_all()
import aegis_replication as aegis

class Cart(aegis.StateMachine):
    count: int = 0

    @aegis.command
    def add(self) -> None:
        self.count += 1
"""
    program = """
import shop
from aegis_replication import sync
with sync.open("data", shared=True, machines=[shop.Cart], timeout=120) as db:
    print(db.increment("visits"))
"""
    (tmp_path / "shop.py").write_text(module)

    with no_node_left(tmp_path / "data"):
        done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, check=False)

    assert done.stdout == b"1\n", done.stderr
