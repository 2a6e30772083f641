"""The files and commands of docs/tutorial.md work as the page shows, on free ports."""

import json
import os
import re
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.free_ports import addresses
from tests.support.waiting import HUNG_SECONDS, until

ADDRESS = re.compile(r"127\.0\.0\.1:\d+")


def blocks(section: str, language: str) -> str:
    """Return the joined text of a section's blocks in one language."""
    return "".join(re.findall(rf"^```{language}\n(.*?)^```", section, re.MULTILINE | re.DOTALL))


@pytest.mark.timeout(900)
def test_tutorial_works_as_shown(project):
    page = project.copy_files("tutorial.md")
    shown_addresses = sorted(set(ADDRESS.findall(page)))
    free = dict(zip(shown_addresses, addresses(len(shown_addresses))))
    page = ADDRESS.sub(lambda match: free[match[0]], page)
    sections = dict(re.findall(r"^## \d+\. (.*?)\n(.*?)(?=^## )", page, re.MULTILINE | re.DOTALL))
    service_command = blocks(sections["Write the service"], "sh").strip()
    (api,) = re.findall(r"^\$ (api\(\).*)", page, re.MULTILINE)
    project.environment["AEGIS_TIMEOUT"] = str(HUNG_SECONDS)
    followed = []

    def expect(command: str, shown: str) -> None:
        """Run a command until it prints `shown`. Shipping, mirrors and expiry act asynchronously."""
        until(f"{command} prints {shown!r}", lambda: project.run(f"{api}\n{command}").stdout == shown)

    def follow(heading: str) -> None:
        """Run the commands of a section's console blocks, and compare their output with the page."""
        for command, shown in re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", blocks(sections[heading], "console"), re.M):
            followed.append(command)
            match command.replace("=", " ").split():
                case ["export", name, value]:
                    project.environment[name] = value
                case _ if shown:
                    expect(command, shown)
                case _:
                    project.run(command).check_returncode()

    def start_service():
        log = project.start(f"{service_command} --port {free['127.0.0.1:8000'].rpartition(':')[2]}")
        until("both workers serve", lambda: log().count("startup complete") == 2)
        return log

    def count_voters() -> int:
        members = json.loads(project.run("aegis node list -o json").stdout)["members"]
        return sum(member["role"] == "voter" for member in members)

    shared_log = start_service()
    follow("Place orders")
    follow("Change the settings")

    # Beyond the page: the workers race for the stock, and for the jobs.
    def order_cup(number: int) -> str:
        order = f"""api PUT /orders/{number} '{{"item": "cup", "quantity": 1}}'"""
        return project.run(f"{api.replace(' -c cookies', '')}\n{order}").stdout

    project.run("aegis kv put stock/cup 30 --directory data").check_returncode()
    with ThreadPoolExecutor(4) as browsers:
        replies = [*browsers.map(order_cup, range(100, 140))]
    assert sorted(replies) == ['"placed"\n'] * 30 + ['{"detail":"sold out"}\n'] * 10
    expect("aegis kv get shipped/cup --directory data", "30\n")
    assert project.stop(project.processes[0]) == 0

    growth = sections["Grow into a cluster"]
    node_commands = [line.removesuffix("&") for line in blocks(growth, "sh").splitlines()]
    for command in node_commands:
        project.start(command)
    n1, n2, _ = project.processes[1:]
    project.edit("main.py", *(line[1:] for line in blocks(growth, "diff").splitlines()))
    service_log = start_service()
    follow("Grow into a cluster")
    until("three nodes vote", lambda: count_voters() == 3)
    n1.kill()
    follow("Kill the leader")
    follow("Let a login expire")

    # The page's claims that it shows no command for: shipping outlives a worker, an invalid setting is ignored,
    # and no quorum gives 503 until a node returns.
    os.kill(int(re.search(r"Started server process \[(\d+)\]", service_log())[1]), signal.SIGKILL)
    project.run("aegis kv put stock/teapot 1 && aegis kv put settings/login_seconds 3600").check_returncode()
    order = """api PUT /orders/6 '{"item": "teapot", "quantity": 1}'"""
    expect(f"api POST /login/ada; {order}", '"hello, ada"\n"placed"\n')
    expect("aegis kv get shipped/teapot", "11\n")
    project.run("aegis kv put settings/login_seconds 1h").check_returncode()

    def is_default_used() -> bool:
        assert project.run(f"{api}\napi POST /login/ada").stdout == '"hello, ada"\n'
        return "settings/login_seconds" in service_log()

    until("a login warns of the invalid setting", is_default_used)
    # A worker can't load its mirror without a majority, so it must have started before the outage.
    until("the killed worker is replaced", lambda: service_log().count("startup complete") == 3)
    n2.kill()
    n2.wait()
    expect("api POST /login/ada", '{"detail":"try again"}\n')
    project.start(node_commands[1])
    expect("api POST /login/ada", '"hello, ada"\n')
    assert len(followed) == page.count("\n$ ") > 15
    assert "Traceback" not in shared_log() + service_log()
