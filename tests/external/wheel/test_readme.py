"""The README's examples work from the installed wheel as the page shows, on free ports."""

import json
import re
from pathlib import Path

from tests.support.waiting import HUNG_SECONDS, until
from tools.site.blocking import FENCE

README = (Path(__file__).parents[3] / "README.md").read_text(encoding="utf-8")
SECTION = README.partition("\n## Build your own database\n")[2].partition("\n## ")[0]


def blocks(text: str, label: str = ".*") -> list[str]:
    """Return the fenced blocks whose label matches a pattern."""
    return [block["text"] for block in FENCE.finditer(text) if re.fullmatch(label, block["label"])]


def commands(session: str) -> list[str]:
    return re.findall(r"^\$ (.*)", session, re.MULTILINE)


def output(session: str) -> str:
    return re.sub(r"^\$ .*\n", "", session, flags=re.MULTILINE)


def start_demo(project, command: str) -> None:
    """Start a demo, and direct the project's commands to the ports that it has found free."""
    log = project.start(f"{command} -o jsonl")
    until("the demo lists its nodes", lambda: log().count("}\n") == 3)
    nodes = [json.loads(line) for line in log().splitlines() if line.startswith("{")]
    project.environment["AEGIS_ENDPOINTS"] = ",".join(node["clients"] for node in nodes)
    project.environment["AEGIS_TIMEOUT"] = str(HUNG_SECONDS)


def test_package_and_command_come_from_the_wheel(project, python):
    found = project.run("command -v aegis; python -c 'import aegis_replication as a; print(a.__file__)'").stdout

    assert [Path(path).is_relative_to(python.parents[1]) for path in found.splitlines()] == [True, True]


def test_programs_print_what_is_shown(project):
    programs = blocks(README, "python")
    assert programs

    for program, shown in zip(programs, blocks(README, "text output"), strict=True):
        (project.directory / "example.py").write_text(program)
        ended = project.run("python example.py")

        assert (ended.returncode, ended.stdout) == (0, shown)


def test_demo_answers_after_a_kill(project):
    [session] = [block for block in blocks(README, "console") if "$ aegis kv put" in block]
    start_demo(project, "aegis demo")

    ended = project.run(" && ".join(commands(session)))

    assert (ended.returncode, ended.stdout) == (0, output(session))


def test_engine_survives_a_kill(project):
    source, session = blocks(SECTION)
    (project.directory / "votes.py").write_text(source)
    start_demo(project, re.search(r"`(aegis demo --state-machine .*?)`", SECTION)[1])

    ended = project.run(" && ".join(commands(session)))

    assert (ended.returncode, ended.stdout) == (0, output(session))
