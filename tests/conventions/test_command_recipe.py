"""The recipe for a new command in extending.md gives a working command, when applied to a copy of the source."""

import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

from aegis_replication._core.engines.shards.machine import EndPruning
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication.log import FORMAT_HIGHEST

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/internals/extending.md").read_text(encoding="utf-8")
RECIPE = PAGE.partition("## Adding a command")[2].split("\n## ")[0]
FORMAT, DECLARATION, HANDLER, METHOD = map(textwrap.dedent, re.findall(r"```python\n(.*?) *```", RECIPE, re.DOTALL))

PROGRAM = """
import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._server.node.room_watch import RoomWatch
from aegis_replication.log import FORMAT_APPEND
from aegis_replication.state_machine.commands import Append
from tests.support.virtual_nodes import _nodes_in_virtual_time
from tests.support.virtual_time import run


@pytest.mark.parametrize("shards", [None, 2])
def test_append(shards, monkeypatch):
    async def main():
        async with aegis.LocalCluster(3, shards=shards, seed=1) as cluster:
            db = cluster.client(timeout=60)
            await db.append("log", b"a", bytes_max=3)
            await db.write_batch([Append(b"log", b"b", 3), Append(b"other", b"c", 3)])
            with pytest.raises(aegis.InvalidCommand, match="would exceed 3 bytes"):
                await db.append("log", b"cd", bytes_max=3)
            with pytest.raises(aegis.InvalidCommand, match="bytes_max"):
                await db.append("log", b"c", bytes_max=2**30)

            monkeypatch.setattr(RoomWatch, "_memory_rooms", lambda *_: [(-1, "1 byte is missing")])
            await asyncio.sleep(1.1)
            with pytest.raises(aegis.DiskFull):
                await db.append("log", b"c", bytes_max=3, timeout=0.5)
            with pytest.raises(aegis.DiskFull):
                await db.write_batch([Append(b"log", b"c", 3), Append(b"other", b"c", 3)], timeout=0.5)

            assert [item.value async for item in db.scan()] == [b"ab", b"c"]

    run(main())


def test_older_format():
    async def main():
        async with aegis.LocalCluster(3, seed=1, format_highest=FORMAT_APPEND - 1) as cluster:
            with pytest.raises(aegis.InvalidCommand, match="format"):
                await cluster.client().append("log", b"a", bytes_max=3)

    run(main())
"""


def insert(path, text, *, before):
    source = path.read_text(encoding="utf-8")
    assert before in source, f"{path.name} has changed: check the recipe"
    path.write_text(source.replace(before, text + before, 1), encoding="utf-8")


def apply_recipe(package):
    """Carry out the steps that change the source. The imports are left to the recipe's reader."""
    frames, commands = package / "log/frames.py", package / "state_machine/commands.py"
    machine, client = package / "_keys/machine.py", package / "_client/client.py"
    insert(frames, FORMAT, before="ENTRY_FORMATS = {")
    insert(frames, '    FORMAT_APPEND: "appends",\n', before='}\n"""The entry formats')
    insert(package / "log/__init__.py", '    "FORMAT_APPEND": "log.frames",\n', before='    "FORMAT_HIGHEST"')
    insert(package / "log/__init__.pyi", "    FORMAT_APPEND,\n", before="    FORMAT_COORDINATION,")
    insert(package / "log/__init__.pyi", '    "FORMAT_APPEND",\n', before='    "FORMAT_COORDINATION",')
    insert(commands, "FORMAT_APPEND, ", before="FORMAT_COORDINATION, ")
    insert(commands, DECLARATION, before="Operation: TypeAlias")
    insert(commands, "Append | ", before="Put | Delete | Take")
    insert(machine, textwrap.indent(HANDLER, "    "), before="    def _increment(")
    insert(machine, "Append: self._append, ", before="Increment: self._increment,")
    insert(client, textwrap.indent(METHOD, "    "), before="    async def delete(")
    for path in (machine, client):
        insert(path, "    Append,\n", before="    Batch,\n")


def test_recipe_names_the_next_free_tag_and_format():
    machine = shard_machine().inner
    next_tag = max(kind.__struct_config__.tag for kind in [*machine.handlers, *machine._queries, EndPruning]) + 1

    assert re.findall(r"(?:continue at |tag=)(\d+)", RECIPE) == [str(next_tag)] * 2
    assert FORMAT.split() == ["FORMAT_APPEND", "=", str(FORMAT_HIGHEST + 1)]


def test_command_of_the_recipe_works_and_respects_limits_room_and_formats(tmp_path):
    apply_recipe(shutil.copytree(ROOT / "src" / "aegis_replication", tmp_path / "aegis_replication"))
    (tmp_path / "test_append.py").write_text(PROGRAM, encoding="utf-8")

    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "test_append.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)])},
        capture_output=True,
        text=True,
    )

    assert ran.returncode == 0, ran.stdout + ran.stderr
