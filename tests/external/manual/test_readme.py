"""The README's storage engine works as the page shows, on free ports. `make docs` runs the other examples."""

import re
import runpy
from pathlib import Path

from tests.support.free_ports import addresses
from tests.support.waiting import until

README = (Path(__file__).parents[3] / "README.md").read_text(encoding="utf-8")
SECTION = README.partition("\n## Build your own database\n")[2].partition("\n## ")[0]
ADDRESS = re.compile(r"127\.0\.0\.1:\d+")
BLOCK = re.compile(r"^```.*?\n(.*?)^```", re.MULTILINE | re.DOTALL)


def test_engine_runs_on_three_nodes_and_survives_a_kill(project):
    shown = sorted(set(ADDRESS.findall(SECTION)))
    free = dict(zip(shown, addresses(len(shown))))
    source, session = BLOCK.findall(ADDRESS.sub(lambda match: free[match[0]], SECTION))
    peers, *starts, vote, kill, vote_again, _ = re.findall(r"^\$ (.*)", session, re.MULTILINE)
    (project.directory / "votes.py").write_text(source)
    project.environment["PEERS"] = peers.removeprefix("PEERS=")
    project.environment["AEGIS_ENDPOINTS"] = re.search(r'"aegis://(.*)"', source)[1]
    for start in starts:
        project.start(start.removesuffix("&"))
    until("the cluster is healthy", lambda: project.run("aegis status").returncode == 0)

    printed = project.run(vote).stdout
    project.run(kill.replace("$!", str(project.processes[-1].pid)))
    until("the node has ended", lambda: project.processes[-1].poll() is not None)
    printed += project.run(vote_again).stdout

    assert printed.splitlines() == [line for line in session.splitlines() if not line.startswith("$ ")]


def test_engine_continues_from_its_checkpoint(tmp_path):
    (tmp_path / "votes.py").write_text(BLOCK.findall(SECTION)[0])
    votes = runpy.run_path(str(tmp_path / "votes.py"))
    engine, copy, tea = votes["Votes"](), votes["Votes"](), votes["Vote"]("tea")
    engine.open(tmp_path)
    engine.vote(tea)

    engine.checkpoint(tmp_path)
    copy.open(tmp_path)

    assert copy.vote(tea) == 2
