"""The applications of docs/how-to/web-frameworks.md work against a node, and answer 503 without one."""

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
