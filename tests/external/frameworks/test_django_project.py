"""A Django project under gunicorn, through faults and a move, and under its own test runner."""

import itertools
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from threading import Event

import pytest

from aegis_replication import sync
from aegis_replication._tools.harness.processes import LocalProcesses
from tests.external.frameworks.serving import (
    DJANGO_APP,
    Browser,
    evaluate,
    exit_code,
    lines,
    needs_tasks,
    start_gunicorn,
    start_worker,
)
from tests.support.free_ports import addresses
from tests.support.projects import Project
from tests.support.waiting import start_all, until

pytestmark = needs_tasks


class Customer(Browser):
    """A browser that adds items to its cart, and records the replies that acknowledge them."""

    def __init__(self, address: str, name: str) -> None:
        super().__init__(address)
        self.name = name
        self.acknowledged: dict[str, dict] = {}  # by item

    def shop(self, closed: Event) -> None:
        """Add items until `closed` is set."""
        for number in itertools.count():
            status, reply = self.get(f"/add/{self.name}{number}")
            if status == 200:
                self.acknowledged[f"{self.name}{number}"] = reply
            if closed.wait(0.1):
                return


def wait_for_purchases(customers: list[Customer]) -> None:
    """Wait until each customer has added five more items."""
    goals = [(each, len(each.acknowledged) + 5) for each in customers]
    until("all customers are served", lambda: all(len(each.acknowledged) >= goal for each, goal in goals))


def serving_pids(customers: list[Customer]) -> set[int]:
    """Return the ids of gunicorn's workers that have acknowledged an item."""
    return {reply["pid"] for each in customers for reply in list(each.acknowledged.values())}


def wait_for_shipping(project: Project, customers: list[Customer]) -> None:
    """Wait until the tasks of all items that are acknowledged by now have run."""
    items = {item for each in customers for item in list(each.acknowledged)}
    until("all acknowledged tasks have run", lambda: items <= {*lines(project, "shipped")})


def grow(project: Project) -> tuple[subprocess.Popen[bytes], str]:
    """Turn the directory `data` into three nodes as docs/how-to/grow.md does; return its node and the cluster's URL."""
    clients, peers = addresses(3), addresses(3)
    log = project.start(f"aegis node start --data ./data --listen {clients[0]} --peer-listen {peers[0]}")
    first = project.processes[-1]
    until("the first node is ready", lambda: "is ready" in log())
    for name, client, peer in zip(("n2", "n3"), clients[1:], peers[1:]):
        ports = f"--listen {client} --peer-listen {peer}"
        project.start(f"aegis node start --name {name} --data ./{name} {ports} --join {clients[0]}")
    listing = f"aegis node list --endpoints {clients[0]}"
    until("three nodes vote", lambda: project.run(listing).stdout.split().count("voter") == 3)
    return first, f"aegis://{','.join(clients)}"


def test_no_acknowledged_session_update_or_task_is_lost_in_a_kill_a_reload_and_a_move(project: Project) -> None:
    server, address = start_gunicorn(project, f"--workers 4 {DJANGO_APP}")
    workers = [start_worker(project) for _ in range(2)]
    customers, closed = [Customer(address, name) for name in "abcd"], Event()

    with ThreadPoolExecutor(len(customers)) as pool:
        shopping = [pool.submit(each.shop, closed) for each in customers]
        try:
            until("four workers serve", lambda: len(serving_pids(customers)) >= 4)
            for pid in until("the shared node runs", project.shared_nodes):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            wait_for_purchases(customers)
            wait_for_shipping(project, customers)

            server.send_signal(signal.SIGHUP)
            until("four new workers serve", lambda: len(serving_pids(customers)) >= 8)

            # The workers stop first, so that waiting tasks take part in the move.
            for worker in workers:
                worker.terminate()
            assert [exit_code(worker) for worker in workers] == [0, 0]
            wait_for_purchases(customers)
            server.terminate()
            assert exit_code(server) == 0
            until("the shared node has ended", lambda: not project.shared_nodes())
            first_node, project.environment["AEGIS_LOCATION"] = grow(project)
            start_gunicorn(project, f"--workers 4 {DJANGO_APP}", address)
            start_worker(project)
            wait_for_purchases(customers)

            # What remains is served from the copies on the two new nodes.
            first_node.kill()
            wait_for_purchases(customers)
        finally:
            closed.set()

    def has_succeeded(task: str) -> bool:
        return Browser(address).get(f"/status/{task}") == (200, {"status": "SUCCESSFUL"})

    wait_for_shipping(project, customers)
    for customer, future in zip(customers, shopping):
        future.result()
        cart = customer.get("/cart")[1]["cart"]
        assert [item for item in cart if item in customer.acknowledged] == list(customer.acknowledged)
        for item, reply in customer.acknowledged.items():
            until(f"the task of {item} has its result", partial(has_succeeded, reply["task"]))


@pytest.mark.parametrize(
    "command",
    [
        pytest.param("python manage.py test cases", id="serial"),
        pytest.param("python manage.py test cases --parallel 2", id="default start method"),
        pytest.param("START_METHOD=fork python manage.py test cases --parallel 2", id="fork"),
    ],
)
def test_the_test_runner_leaves_the_real_directory_untouched(project: Project, command: str) -> None:
    def files() -> dict[str, tuple[int, int]]:
        found = {str(path): path.stat() for path in (project.directory / "data").rglob("*")}
        return {name: (each.st_size, each.st_mtime_ns) for name, each in found.items()}

    evaluate(project, "ship.enqueue('real')")
    until("the shared node has ended", lambda: not project.shared_nodes())
    before = files()

    done = project.run(f"{command} 2>&1")

    assert done.returncode == 0, done.stdout
    assert lines(project, "shipped") == ["sample", "sample"]
    assert before
    assert files() == before


def test_all_backends_work_with_tls_and_a_token_that_has_the_documented_roles(project: Project) -> None:
    options = "--tls-client-cert", "optional"  # the application has only its token
    with LocalProcesses(project.directory / "cluster", count=1, tls=True, options=options) as cluster:
        start_all(cluster)
        with sync.connect(cluster.url, tls=cluster.tls) as db:
            root = db.add_user("root", "admin")
        with sync.connect(cluster.url, tls=cluster.tls, token=root) as db:
            token = db.add_user("shop", "write", prefix="limits/")
            for prefix in "sessions/", "tasks/", "queues/":
                db.grant_role("shop", "write", prefix=prefix)
        (project.directory / "token").touch(0o600)
        (project.directory / "token").write_text(f"{token}\n")
        parameters = f"tls_ca={cluster.directory / 'certs/ca.crt'}&token_file={project.directory / 'token'}"
        project.environment["AEGIS_LOCATION"] = f"{cluster.url}?{parameters}"
        shop, limited = (Browser(start_gunicorn(project, app)[1]) for app in (DJANGO_APP, "flask_app:app"))

        task = shop.get("/add/tea")[1]["task"]
        assert project.run("python manage.py aegis_worker --batch").returncode == 0

        assert shop.get("/cart") == (200, {"cart": ["tea"]})
        assert shop.get(f"/status/{task}") == (200, {"status": "SUCCESSFUL"})
        assert [limited.get("/moving-window/")[0] for _ in range(41)] == [200] * 40 + [429]
