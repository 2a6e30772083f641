"""The files and commands of docs/tutorial.md work as the page shows, on free ports."""

import json
import os
import random
import re
import signal
import socket
from contextlib import ExitStack, suppress

import pytest

from tests.support.free_ports import free_ports
from tests.support.waiting import HUNG_SECONDS, until

NODE_OFFSETS = (0, 10, 20)


def free_demo_port() -> int:
    """Return the first of the consecutive free ports that a demo needs, below the range of ephemeral ports."""
    while True:
        first = random.SystemRandom().randrange(20_000, 30_000)
        with suppress(OSError), ExitStack() as stack:
            for port in range(first, first + NODE_OFFSETS[-1] + 3):
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
            return first


def console_steps(page: str) -> list[tuple[str, str]]:
    """Return each command of the page's console blocks, with the output that the page shows."""
    console = "".join(re.findall(r"^```console\n(.*?)^```", page, re.MULTILINE | re.DOTALL))
    return re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", console, re.MULTILINE)


@pytest.mark.timeout(900)
def test_tutorial_works_as_shown(project):
    (web_port,), demo_port = free_ports(1), free_demo_port()
    page = project.copy_files("tutorial.md").replace(":8000", f":{web_port}")
    start_demo, start_service = re.findall(r"^```sh\n(.*)\n```", page, re.MULTILINE)
    project.environment["AEGIS_ENDPOINTS"] = ",".join(f"127.0.0.1:{demo_port + each}" for each in NODE_OFFSETS)
    project.environment["AEGIS_TIMEOUT"] = str(HUNG_SECONDS)
    steps = console_steps(page)
    api = next(command for command, _ in steps if command.startswith("api()"))

    def expect(command: str, shown: str) -> None:
        """Run a command until it prints `shown`. Shipping, mirrors and expiry act asynchronously."""
        until(f"{command} prints {shown!r}", lambda: project.run(f"{api}\n{command}").stdout == shown)

    demo_log = project.start(f"{start_demo} --port {demo_port}")
    until("the demo runs", lambda: "Ctrl-C" in demo_log())
    service_log = project.start(f"{start_service} --port {web_port}")
    until("both workers serve", lambda: service_log().count("startup complete") == 2)

    for command, shown in steps:
        if command.startswith("aegis demo kill"):
            leader = json.loads(project.run("aegis node list -o json").stdout)["leader"]
        if command.startswith("aegis demo"):
            command = command.replace("n1", leader)
        if shown:
            expect(command, shown)
        else:
            project.run(command).check_returncode()

    # The page's claims that it shows no command for: shipping outlives a worker, an invalid setting is ignored,
    # and no quorum gives 503.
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
    project.run("aegis demo kill n1 && aegis demo kill n2").check_returncode()
    expect("api POST /login/ada", '{"detail":"try again"}\n')
    assert len(steps) > 15
    assert "Traceback" not in service_log()
