"""The files and commands of docs/builders/move-an-application.md work as shown, on free ports."""

import json
import re
import sqlite3
from contextlib import closing

import pytest

from tests.support.free_ports import addresses
from tests.support.waiting import HUNG_SECONDS, until

ADDRESS = re.compile(r"127\.0\.0\.1:\d+")


def make_old_application(project) -> None:
    """Make what the guide starts from: Alembic's files, and `app.db` with a row."""
    project.run("alembic init migrations").check_returncode()
    project.edit("alembic.ini", "driver://user:pass@localhost/dbname", "sqlite:///app.db")
    project.edit(
        "migrations/env.py", "target_metadata = None", "from models import Base\ntarget_metadata = Base.metadata"
    )
    project.edit("migrations/env.py", "connection=connection,", "connection=connection, render_as_batch=True,")
    project.run("alembic revision --autogenerate --rev-id 0001 && alembic upgrade head").check_returncode()
    with closing(sqlite3.connect(project.directory / "app.db")) as old, old:
        old.execute("insert into notes (title, text) values ('Tea', 'green')")


@pytest.mark.timeout(900)
def test_application_moves_in_changes_its_tables_survives_a_kill_and_leaves(project):
    page = project.copy_files("builders/move-an-application.md")
    shown = sorted(set(ADDRESS.findall(page)))
    free = dict(zip(shown, addresses(len(shown))))
    service = free["127.0.0.1:8000"]
    page = ADDRESS.sub(lambda match: free[match[0]], page).replace("--port 8000", f"--port {service.partition(':')[2]}")
    web = project.directory / "web.py"
    web.write_text(ADDRESS.sub(lambda match: free[match[0]], web.read_text()))
    project.environment["AEGIS_TIMEOUT"] = str(HUNG_SECONDS)
    logs = []

    def blocks(label: str) -> list[str]:
        return re.findall(rf"^```{label}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)

    def run_shell(block: str) -> None:
        for command in block.splitlines():
            if command.startswith("export "):
                name, _, project.environment[name] = command.removeprefix("export ").partition("=")
            elif command.endswith("&"):
                logs.append(project.start(command.removesuffix("&")))
            else:
                project.run(command).check_returncode()

    def count_voters() -> int:
        listed = project.run("aegis node list -o json")
        return 0 if listed.returncode else sum(m["role"] == "voter" for m in json.loads(listed.stdout)["members"])

    def status(path: str, body: str = "") -> str:
        return project.run(f"curl -s -o /dev/null -w '%{{http_code}}' {service}{path} {body}").stdout

    test, found, generate, deploy, leave = blocks("sh")
    make_old_application(project)
    run_shell(test)
    run_shell(found)
    until("the cluster has three voters", lambda: count_voters() == 3)
    until("the service has started", lambda: "Uvicorn running" in logs[-1]())
    for command, printed in re.findall(r"^\$ (.*)\n(.*)", blocks("console")[0], re.MULTILINE):
        assert json.loads(project.run(command).stdout) == json.loads(printed)

    project.edit("alembic.ini", "sqlite:///app.db", "sqlite:///scratch.db")
    project.edit("models.py", "Mapped[str | None]", "Mapped[str]")
    run_shell(generate)
    run_shell(deploy)
    project.processes[0].kill()

    until("the service reads again", lambda: status("/notes/2") == "200")
    assert status("/notes/3") == "404"
    assert status("/notes", """-H 'Content-Type: application/json' -d '{"title": "TEA", "text": "black"}'""") == "409"
    run_shell(leave)
    with closing(sqlite3.connect(project.directory / "latest.db")) as new:
        assert new.execute("select * from notes").fetchall() == [(1, "Tea", "green"), (2, "Coffee", "black")]
        with pytest.raises(sqlite3.IntegrityError, match="NOT NULL"):
            new.execute("insert into notes (title) values ('Milk')")
    assert not any("Traceback" in log() for log in logs)
