"""Start the servers and workers of the applications in `shop`, and send them requests."""

import http.client
import json
import shlex
import subprocess
from contextlib import closing, suppress
from typing import Any

import django
import pytest

from tests.support.free_ports import addresses
from tests.support.projects import Project
from tests.support.waiting import HUNG_SECONDS, until

DJANGO_APP = "--env DJANGO_SETTINGS_MODULE=settings 'django.core.wsgi:get_wsgi_application()'"

needs_tasks = pytest.mark.skipif(django.VERSION < (6,), reason="tasks need Django 6")


class Browser:
    """A client of one server, which keeps its cookie."""

    def __init__(self, address: str) -> None:
        self.address, self.cookie = address, ""

    def get(self, path: str) -> tuple[int, Any]:
        """Return the status of a request, and its body if that is JSON. The status is 0 if there was no reply."""
        connection = http.client.HTTPConnection(self.address, timeout=HUNG_SECONDS)
        with closing(connection), suppress(ConnectionError, http.client.HTTPException):
            connection.request("GET", path, headers={"Cookie": self.cookie})
            with connection.getresponse() as reply:
                body = reply.read()
                self.cookie = reply.getheader("Set-Cookie", self.cookie).partition(";")[0]
                return reply.status, json.loads(body) if "json" in reply.getheader("Content-Type", "") else None
        return 0, None


def start_gunicorn(project: Project, arguments: str, address: str = "") -> tuple[subprocess.Popen[bytes], str]:
    """Start gunicorn, and return its process and its address once it answers."""
    address = address or addresses(1)[0]
    log = project.start(f"gunicorn --no-control-socket --bind {address} {arguments}")
    process = project.processes[-1]
    until("gunicorn answers", lambda: process.poll() is not None or Browser(address).get("/absent")[0])
    assert process.poll() is None, log()
    return process, address


def start_worker(project: Project) -> subprocess.Popen[bytes]:
    """Start `aegis_worker`, and return its process once it handles signals."""
    log = project.start("python manage.py aegis_worker")
    process = project.processes[-1]
    until("the worker has started", lambda: process.poll() is not None or "runs the tasks" in log())
    assert process.poll() is None, log()
    return process


def exit_code(process: subprocess.Popen[bytes]) -> int:
    """Wait until `process` has ended, and return its exit code."""
    return process.wait(HUNG_SECONDS)


def evaluate(project: Project, expression: str) -> str:
    """Return the value of `expression` in the Django project, as text."""
    program = f"from datetime import *; from jobs import *; print({expression})"
    done = project.run(f"python manage.py shell --no-imports -c {shlex.quote(program)}")
    assert done.returncode == 0
    return done.stdout.strip()


def lines(project: Project, name: str) -> list[str]:
    """Return the lines that tasks have written to the file `name`."""
    path = project.directory / name
    return path.read_text().splitlines() if path.exists() else []
