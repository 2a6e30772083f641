"""A Django project on a shared directory on Windows: `runserver`, sessions, tasks and their worker."""

import shutil
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from aegis_replication._base.shared_files import SharedFiles
from tests.external.frameworks.serving import Browser, needs_tasks
from tests.support.consoles import CTRL_BREAK, CTRL_C, Console
from tests.support.free_ports import addresses
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = needs_tasks


@pytest.fixture
def shop(tmp_path):
    return shutil.copytree(Path(__file__).parents[1] / "frameworks" / "shop", tmp_path / "café shop")


@pytest.fixture
def manage(shop, monkeypatch):
    """Yield a function that starts a command of manage.py, and returns its console once it has printed `ready`."""
    monkeypatch.setenv("AEGIS_LOCATION", str(shop / "data"))

    def start(*words, ready):
        console = started.enter_context(closing(Console(shop, words[0], "manage.py", *words)))
        until(ready, lambda: ready in console.output or console.process.poll() is not None)
        assert ready in console.output
        return console

    with ExitStack() as started:
        yield start
    until("the node has ended", lambda: SharedFiles(str(shop / "data")).ask("state") is None)


def test_server_keeps_a_session_and_a_worker_runs_its_tasks_until_ctrl_c(shop, manage):
    browser = Browser(*addresses(1))
    server = manage("runserver", browser.address, ready="Quit the server")
    worker = manage("aegis_worker", ready="runs the tasks")

    results = [browser.get(f"/add/{item}")[1]["task"] for item in ("tea", "milk")]

    assert browser.get("/cart") == (200, {"cart": ["tea", "milk"]})
    assert Browser(browser.address).get("/cart") == (200, {"cart": []})
    until("both tasks have run", lambda: worker.output.count("jobs.ship SUCCESSFUL") == 2)
    assert browser.get(f"/status/{results[1]}") == (200, {"status": "SUCCESSFUL"})
    assert (shop / "shipped").read_text() == "tea\nmilk\n"
    for console in (worker, server):
        console.press(CTRL_C)
        assert console.process.wait(HUNG_SECONDS) == 0
        assert "Traceback" not in console.output


def test_ctrl_break_lets_the_worker_finish_its_task(shop, manage):
    worker = manage("aegis_worker", ready="runs the tasks")
    manage("shell", "--no-imports", "-c", "import jobs; print(jobs.hold.enqueue().status)", ready="READY")
    until("the task has started", (shop / "started").exists)

    worker.press(CTRL_BREAK)
    until("the worker is stopping", lambda: "is stopping" in worker.output or worker.process.poll() is not None)
    (shop / "released").touch()

    assert worker.process.wait(HUNG_SECONDS) == 0
    assert "jobs.hold SUCCESSFUL" in worker.output
