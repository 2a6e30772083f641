"""The cluster of docs/builders/tutorial.md works as shown, on free ports. `make docs` runs the other examples."""

import re
import textwrap

from tests.support.free_ports import addresses
from tests.support.projects import DOCS
from tests.support.waiting import HUNG_SECONDS, until

ADDRESS = re.compile(r"127\.0\.0\.1:\d+")


def test_nodes_serve_the_saved_engine_and_survive_a_kill(project):
    page = (DOCS / "builders/tutorial.md").read_text(encoding="utf-8")
    shown = sorted(set(ADDRESS.findall(page)))
    free = dict(zip(shown, addresses(len(shown))))
    page = ADDRESS.sub(lambda match: free[match[0]], page)

    def blocks(label: str) -> list[str]:
        return re.findall(rf"^```{label}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)

    def run_client(source: str) -> str:
        body = textwrap.indent(source.replace(") as db", f", timeout={HUNG_SECONDS}) as db"), "    ")
        program = f"import asyncio\nfrom shortener import *\nasync def main():\n{body}\nasyncio.run(main())"
        (project.directory / "client.py").write_text(program)
        return project.run("python client.py").stdout

    (project.directory / "shortener.py").write_text("".join(blocks("python")[:2]))
    peers, *commands = blocks("sh")[0].splitlines()
    project.environment["PEERS"] = peers.removeprefix("PEERS=")
    logs = [project.start(command.removesuffix("&")) for command in commands]
    project.environment["AEGIS_ENDPOINTS"] = re.search(r'"aegis://(.*)"', page)[1]
    until("the cluster is healthy", lambda: project.run("aegis status").returncode == 0)
    (client,) = blocks("python no-run: needs the three nodes")
    run_client(client)
    project.processes[0].kill()

    reader = f"{client.splitlines()[0]}\n    print(await db.query(Resolve('py')))"
    assert run_client(reader) == "https://www.python.org\n"
    assert project.run(blocks("sh")[1]).stdout == '"https://www.python.org"\n'
    assert not any("Traceback" in log() for log in logs)
