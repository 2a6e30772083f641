"""examples/three_nodes.py does what its docstring tells users to do: book, kill, restart, join, back up."""

import asyncio
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from aegis_replication import connect
from aegis_replication._tools.harness.processes import free_ports

EXAMPLE = Path(__file__).parents[2] / "examples" / "three_nodes.py"
HUNG_SECONDS = 60.0


class Programs:
    """The example on free ports, one process for each node."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        text = EXAMPLE.read_text(encoding="utf-8")
        named = re.findall(r'"(n\d)": \((\d+), (\d+), (\d+)\)', text)
        free = iter(free_ports(3 * len(named)))
        self.ports = {name: [next(free) for _ in ports] for name, *ports in named}
        for name, *ports in named:
            text = text.replace(f"({', '.join(ports)})", str(tuple(self.ports[name])))
        (directory / "three_nodes.py").write_text(text, encoding="utf-8")
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str) -> None:
        self._running[name] = subprocess.Popen([sys.executable, "three_nodes.py", name], cwd=self._directory)

    def kill(self, name: str) -> None:
        process = self._running.pop(name)
        process.kill()
        process.wait()

    def kill_all(self) -> None:
        for name in list(self._running):
            self.kill(name)

    async def ask(self, name: str, method: str, path: str) -> str:
        """Return the text of the first response with status 200."""
        deadline = time.monotonic() + HUNG_SECONDS
        answer = ""
        while time.monotonic() < deadline:
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", self.ports[name][2])
                writer.write(f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
                answer = (await reader.read()).decode()
                writer.close()
            except OSError as error:
                answer = str(error)
            if answer.startswith("HTTP/1.1 200 OK"):
                return answer.partition("\r\n\r\n")[2].strip()
            await asyncio.sleep(0.05)
        raise AssertionError(f"hung: {name} answers {answer!r} to {method} {path}")


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    made = Programs(tmp_path)
    yield made
    made.kill_all()


@pytest.mark.long
async def test_example_survives_a_kill_and_adds_a_fourth_node(programs: Programs, tmp_path: Path) -> None:
    for name in ("n1", "n2", "n3"):
        programs.start(name)

    assert await programs.ask("n1", "POST", "/12A/ada") == "ada"
    assert await programs.ask("n2", "POST", "/12A/bob") == "ada"

    programs.kill("n1")
    assert await programs.ask("n2", "POST", "/12B/bob") == "bob"
    programs.start("n1")
    assert await programs.ask("n1", "GET", "/12B") == "bob"

    programs.start("n4")
    async with connect(f"127.0.0.1:{programs.ports['n1'][1]}", timeout=HUNG_SECONDS) as db:
        await db.add_node("n4", f"127.0.0.1:{programs.ports['n4'][0]}")
        assert await programs.ask("n4", "GET", "/12A") == "ada"
        assert (await db.backup(tmp_path / "seats.backup")).snapshot_bytes > 0
