"""The applications of docs/how-to/web-frameworks.md work against a node, and answer 503 without one."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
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

settings.configure(ROOT_URLCONF="django_app", MIDDLEWARE=["django_app.ClusterErrors"], ALLOWED_HOSTS=["testserver"])
django.setup()
reply = Client().get("/carts/ada")
print(reply.status_code, reply.json())
"""
CELERY = """
from shared import db
from tasks import add_to_cart, app

folders = {"data_folder_in": "queue", "data_folder_out": "queue"}
app.conf.update(broker_url="filesystem://", broker_transport_options=folders)
db.count()  # the pool's processes are forked from a connected client
if __name__ == "__main__":
    for task_id, item in [("1", "tea"), ("1", "tea"), ("2", "cup")]:
        add_to_cart.apply_async(["ada", item], task_id=task_id)
"""
AT_IMPORT = """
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


@pytest.fixture
def carts(project):
    """The carts in a node that the page's files are configured for."""
    project.copy_files("how-to/web-frameworks.md")
    (project.environment["AEGIS_ENDPOINTS"],) = addresses(1)
    with sync.open(listen=project.environment["AEGIS_ENDPOINTS"], timeout=120) as db:
        yield db.collection("carts/", list[str])


def output_of(project, program: str) -> str:
    (project.directory / "program.py").write_text(program)
    ended = project.run("python program.py")
    ended.check_returncode()
    return ended.stdout


def test_django_reads_what_flask_wrote(project, carts):
    assert output_of(project, FLASK) == "200 ['tea', 'cup']\n"
    assert output_of(project, DJANGO) == "200 ['tea', 'cup']\n"
    assert carts.get("ada") == ["tea", "cup"]


@pytest.mark.parametrize("program", [FLASK, DJANGO], ids=["flask", "django"])
def test_unreachable_cluster_gives_503(project, program):
    project.copy_files("how-to/web-frameworks.md")
    project.environment["AEGIS_ENDPOINTS"] = NOBODY

    assert output_of(project, program) == "503 {'error': 'Unavailable'}\n"


def test_celery_task_that_is_delivered_twice_has_one_effect(project, carts):
    (project.directory / "queue").mkdir()
    output_of(project, CELERY)

    log = project.start("celery -A program worker -c 2 -l info --without-mingle --without-gossip")
    until("three deliveries have succeeded", lambda: log().count("succeeded") == 3)

    assert sorted(carts.get("ada")) == ["cup", "tea"]


@pytest.mark.parametrize(
    ("option", "background"),
    [("--lazy-apps", BUSY_THREAD), ("--py-call-uwsgi-fork-hooks", BUSY_THREAD), ("", PAUSED_THREAD)],
    ids=["as shown", "with fork hooks", "without fork hooks"],
)
def test_workers_of_uwsgi_keep_their_calls_apart_after_calls_at_import(project, carts, option, background):
    """Without either option, a worker hangs if the background thread runs during its fork, as the page warns."""
    (command,) = re.findall(r"^uwsgi .*", project.copy_files("how-to/web-frameworks.md"), re.MULTILINE)
    with (project.directory / "shared.py").open("a") as shared:
        shared.write(AT_IMPORT + background)
    project.environment["PYTHONPATH"] = str(Path(__file__).parents[2])
    (address,) = addresses(1)
    log = project.start(command.replace("127.0.0.1:8000", address).replace("--lazy-apps", option))
    until("the workers have started", lambda: log().count("spawned uWSGI worker") == 4)
    users, replies = [], []

    def put(user: str) -> bytes:
        request = Request(f"http://{address}/carts/{user}", f"item={user}".encode(), method="PUT")
        with build_opener(ProxyHandler({})).open(request, timeout=120) as reply:
            return reply.read().strip()

    def serve_more_users() -> set[str]:
        """Send concurrent requests, wait until they are logged, and return the workers that have served any so far."""
        users.extend(new := [f"user-{len(users) + number}" for number in range(200)])
        with ThreadPoolExecutor(8) as browsers:
            replies.extend(browsers.map(put, new))
        until("all requests are logged", lambda: log().count("[pid: ") == len(users))
        return set(re.findall(r"\[pid: (\d+)", log()))

    # A worker that is still starting would miss the signal, and one that is in a request would skip `atexit`.
    until("each worker has served a request", lambda: len(serve_more_users()) == 4)
    project.processes[0].terminate()

    assert replies == [f'["{user}"]'.encode() for user in users]
    assert carts.get_many(users) == [[user] for user in users]
    assert project.processes[0].wait(120) == 0
    assert not re.findall("Traceback|NO MERCY", log()), log()
