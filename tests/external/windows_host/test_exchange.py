"""A directory moves between Linux and Windows. This runs on Linux, after `make install-windows`."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

from tests.support import killed_writer

ROOT = Path(__file__).parents[3]


def test_directory_of_a_killed_process_opens_on_the_other_system(tmp_path):
    directory, count = tmp_path / "données du 店", 0
    linux, windows = ([sys.executable], ""), (["bash", ROOT / "tools/windows_python.sh"], "Z:")

    for python, drive in (linux, windows, linux):
        arguments = [f"{drive}{directory}", "1", str(count), "after", ".wal", ".free"]
        run = subprocess.run(
            [*python, f"{drive}{killed_writer.__file__}", *arguments],
            env={**os.environ, "PYTHONPATH": f"{drive}{ROOT / 'src'}", "LC_ALL": "C.UTF-8"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
        )
        count = killed_writer.acknowledged_count(run.stdout)

    async def check():
        async with killed_writer.open_cluster(directory, 1) as cluster:
            await killed_writer.check(cluster.client(), count)

    asyncio.run(check())
