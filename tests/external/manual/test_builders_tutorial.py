"""The cluster of docs/builders/tutorial.md works as shown, on free ports. `make docs` runs the other examples."""

import json
import re
import textwrap

from tests.support.free_ports import addresses
from tests.support.projects import DOCS
from tests.support.waiting import HUNG_SECONDS, until

ADDRESS = re.compile(r"127\.0\.0\.1:\d+")


def test_saved_engine_is_served_restored_and_spread_and_survives_a_kill(project):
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

    def run_shell(block: str) -> str:
        """Run a block's commands in order, and return the output of the last one."""
        printed = ""
        for command in block.splitlines():
            if command.endswith("&"):
                logs.append(project.start(command.removesuffix("&")))
            else:
                ended = project.run(command)
                assert ended.returncode == 0, command
                printed = ended.stdout
        return printed

    def replicas_on_fourth_node() -> int:
        shards = json.loads(project.run("aegis shard map -o json").stdout)["shards"]
        return sum("n4" in shard["voters"] for shard in shards)

    logs = []
    start, query, backup, restore, join = blocks("sh")
    (client,) = blocks("python no-run: needs the three nodes")
    (project.directory / "shortener.py").write_text(blocks("python")[0])
    project.environment["PEERS"], _, start = start.removeprefix("PEERS=").partition("\n")
    project.environment["AEGIS_ENDPOINTS"] = re.search(r'"aegis://(.*)"', page)[1]
    project.environment["AEGIS_TIMEOUT"] = str(HUNG_SECONDS)
    run_shell(start)
    until("the cluster is healthy", lambda: project.run("aegis status").returncode == 0)
    run_client(client)

    run_shell(backup)
    assert run_shell(restore) == '"https://www.python.org"\n'
    run_shell(join)
    until("the fourth node has a replica", replicas_on_fourth_node)
    project.processes[0].kill()

    reader = f"{client.splitlines()[0]}\n    print(await db.machine(Links).resolve('py'))"
    assert run_client(reader) == "https://www.python.org\n"
    assert run_shell(query) == '"https://www.python.org"\n'
    assert not any("Traceback" in log() for log in logs)
