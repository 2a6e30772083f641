"""Fixtures of `make test-manual`, which runs the services that the manual's pages show."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"


class Project:
    """A reader's directory. Its commands inherit no settings, so they can't reach the developer's own clusters."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "TMPDIR": str(directory),
            "XDG_RUNTIME_DIR": str(directory),
        }
        self.processes: list[subprocess.Popen[bytes]] = []

    def copy_files(self, page: str) -> str:
        """Save each Python block of a page under the name in its first line, and return the page's text."""
        text = (DOCS / page).read_text(encoding="utf-8")
        for source, name in re.findall(r"^```python[^\n]*\n(# (\w+\.py)\n.*?)^```", text, re.MULTILINE | re.DOTALL):
            (self.directory / name).write_text(source)
        return text

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command, and capture its standard output."""
        return subprocess.run(
            ["bash", "-c", command], cwd=self.directory, env=self.environment, stdout=subprocess.PIPE, text=True
        )

    def start(self, command: str) -> Callable[[], str]:
        """Start a shell command in the background, and return a function that reads its output so far."""
        log = self.directory / f"{len(self.processes)}.log"
        self.processes.append(
            subprocess.Popen(
                ["bash", "-c", f"exec {command} >{log.name} 2>&1"],
                cwd=self.directory,
                env=self.environment,
                start_new_session=True,
            )
        )
        log.touch()
        return log.read_text


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    project = Project(tmp_path)
    yield project
    for process in reversed(project.processes):
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(30)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
