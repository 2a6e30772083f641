"""Does the replica of a large storage engine reach a new node under load, without an election and in bounded memory?

Three nodes with the default settings generate the state, and a fourth joins while clients write. The exit status is 0
if there was no election since the join, the status showed progress, each node stayed under 300 MiB, and the new node
holds every write. It needs Linux, and free space of six times the state, or nine times with --plain.
"""

import argparse
import asyncio
import os
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random
from typing import Any

import aegis_replication as aegis
from aegis_replication._server.observability.rows import home_of
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.errors import ChangeRefused
from aegis_replication.storage_engine import Command, Query, StorageEngine, TransactionalEngine, handles

MIB = 1024 * 1024
FILE_MIB = 16
HANDOVER_ATTEMPTS = 10
PEAK_MIB_MAX = 300
TIMEOUT_SECONDS = 1200


class Generate(Command[None], tag=1):
    """Add a file of FILE_MIB."""

    number: int


class Write(Command[None], tag=2):
    """Count a write. Its padding only lengthens the log."""

    padding: bytes


class Totals(Query[tuple[int, int]], tag=3):
    """Return the number of writes, and the size of the files."""


class Plain(StorageEngine):
    """Files that never change, and a counter in SQLite. A checkpoint copies them all."""

    kind = "files"

    def open(self, directory: Path) -> None:
        """Open or create the database."""
        self.directory, self.db = directory, sqlite3.connect(directory / "db")
        self.db.executescript("""
            pragma journal_mode = wal;
            pragma synchronous = normal;
            create table if not exists writes as select 0 as total;
            create table if not exists metadata (key primary key, value);
        """)

    @handles(Generate)
    def generate(self, command: Generate) -> None:
        """Write and flush a file."""
        with (self.directory / f"{command.number}.data").open("wb", buffering=0) as file:
            file.writelines([Random(command.number).randbytes(MIB)] * FILE_MIB)
            os.fsync(file)

    @handles(Write)
    def write(self, command: Write) -> None:
        """Increment the counter."""
        self.db.execute("update writes set total = total + 1")

    @handles(Totals)
    def totals(self, query: Totals) -> tuple[int, int]:
        """Read the counter, and measure the files."""
        (writes,) = self.db.execute("select total from writes").fetchone()
        return writes, sum(path.stat().st_size for path in self.directory.glob("*.data"))

    def begin(self) -> None:
        """Begin a transaction."""
        self.db.execute("begin")

    def commit(self) -> None:
        """Commit the transaction."""
        self.db.commit()

    def checkpoint(self, directory: Path) -> Callable[[], object]:
        """Copy the database now, and the files beside later commands."""
        (directory / "db").write_bytes(self.db.serialize())
        paths = [*self.directory.glob("*.data")]
        return lambda: [shutil.copy(path, directory) for path in paths]

    def digest(self) -> bytes:
        """Return the counter and the size of the files."""
        return ascii(self.totals(Totals())).encode()

    def close(self) -> None:
        """Close the database."""
        self.db.close()


class Transactional(Plain, TransactionalEngine):
    """A `Plain` engine that keeps the node's metadata in its database."""

    def save_metadata(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Store the changes."""
        self.db.executemany("replace into metadata values (?, ?)", changes.items())

    def load_metadata(self) -> list[tuple[bytes, bytes]]:
        """Return the metadata."""
        return self.db.execute("select key, value from metadata where value is not null").fetchall()

    def flush(self) -> None:
        """Make the database durable."""
        # One synchronous write flushes all earlier ones.
        self.db.executescript("pragma synchronous = full; pragma user_version = 1; pragma synchronous = normal")


class Trial:
    """One run on a started cluster."""

    def __init__(self, cluster: LocalProcesses, db: aegis.Client) -> None:
        self.cluster, self.db = cluster, db
        self.writes, self.longest_write, self.is_ending = 0, 0.0, False
        self.has_shown_progress = False

    async def groups(self) -> dict[str, dict[str, Any]]:
        """Return the replica's status on each node that answers, and print the nodes' warnings and stalls."""
        reports = {name: each for name, each in (await asyncio.to_thread(self.cluster.status)).items() if each}
        for name, report in reports.items():
            for text in filter(None, [*report.get("warnings", ()), home_of(report).get("stalled")]):
                self.has_shown_progress |= "%" in text
                if "compared" not in text:
                    say(f"{name}: {text}")
        return {name: home_of(report) for name, report in reports.items()}

    async def fill(self, files: int) -> None:
        """Generate the state, and write until snapshots have replaced that part of the log."""
        for number in range(files):
            await self.db.call(Generate(number))
        say(f"{files * FILE_MIB:,} MiB generated; waiting for the snapshots")
        for _ in range(160):  # a little more than the default snapshot_log_bytes
            await self.db.call(Write(bytes(MIB // 2)))
            self.writes += 1
        saved = 0
        while saved < len(self.cluster.nodes):
            await asyncio.sleep(2)
            saved = sum(each["snapshot_index"] > files for each in (await self.groups()).values())

    async def keep_writing(self, size_bytes: int) -> None:
        """Write one command after another until the trial ends."""
        while not self.is_ending:
            began = time.monotonic()
            await self.db.call(Write(bytes(size_bytes)))
            self.writes += 1
            self.longest_write = max(self.longest_write, time.monotonic() - began)

    async def join(self) -> None:
        """Start a fourth node, and wait until it has applied what was committed two seconds earlier."""
        self.cluster.add("n4").start()
        groups = await self.groups()
        while not self.is_ending:
            goal = max(each["committed_index"] for each in groups.values())
            await asyncio.sleep(2)
            groups = await self.groups()
            self.is_ending = "n4" in groups and groups["n4"]["applied_index"] >= goal

    async def hand_over(self) -> None:
        """Make the new node the leader, so that it answers queries. A slow flush can make an attempt time out."""
        for _ in range(HANDOVER_ATTEMPTS - 1):
            try:
                await self.db.transfer_leader("n4")
                return
            except ChangeRefused as error:
                say(str(error))
                await asyncio.sleep(2)
        await self.db.transfer_leader("n4")

    async def term(self) -> int:
        """Return the highest term."""
        return max(int(each["term"]) for each in (await self.groups()).values())


async def measure(cluster: LocalProcesses, asked: argparse.Namespace) -> bool:
    """Run the trial, print its figures, and return whether it has passed."""
    async with asyncio.timeout(TIMEOUT_SECONDS), aegis.connect(cluster.endpoints, timeout=120) as db:
        trial, files = Trial(cluster, db), round(asked.gib * 1024 / FILE_MIB)
        first_term = await trial.term()
        await trial.fill(files)
        term, writes, began = await trial.term(), trial.writes, time.monotonic()
        await asyncio.gather(trial.join(), *(trial.keep_writing(asked.write_bytes) for _ in range(asked.writers)))
        seconds, elections = time.monotonic() - began, await trial.term() - term
        await trial.hand_over()
        is_whole = await db.query(Totals()) == (trial.writes, files * FILE_MIB * MIB)
    peaks = {name: peak_mib(node.pid) for name, node in cluster.nodes.items()}
    say(f"n4 caught up in {seconds:.0f} s, and holds {'all' if is_whole else 'the WRONG'} data")
    say(f"writes meanwhile: {trial.writes - writes:,}; the slowest took {trial.longest_write * 1000:.0f} ms")
    say(f"elections: {elections} since the join, {term - first_term} before")
    say("peak memory: " + ", ".join(f"{name} {mib} MiB" for name, mib in peaks.items()))
    return is_whole and not elections and trial.has_shown_progress and max(peaks.values()) < PEAK_MIB_MAX


def peak_mib(pid: int) -> int:
    """Return the most resident memory that a process has had."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) // 1024


def say(text: str) -> None:
    """Print a line with the time."""
    print(time.strftime("%H:%M:%S"), text, flush=True)


def main() -> None:
    """Run one trial in a temporary directory."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gib", type=float, default=5, help="the size of the state")
    parser.add_argument("--plain", action="store_true", help="use an engine that isn't transactional")
    parser.add_argument("--writers", type=int, default=8, help="the number of concurrent writes")
    parser.add_argument("--write-bytes", type=int, default=100, help="the size of each write")
    parser.add_argument("--directory", type=Path, help="the parent of the temporary directory")
    asked = parser.parse_args()
    options = ["--state-machine", f"engine_transfer:{'Plain' if asked.plain else 'Transactional'}"]
    paths = os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]))
    with (
        tempfile.TemporaryDirectory(prefix="engine-transfer-", dir=asked.directory) as root,
        LocalProcesses(Path(root), options=options, environment={"PYTHONPATH": paths}) as cluster,
    ):
        cluster.start_and_wait()
        if not asyncio.run(measure(cluster, asked)):
            raise SystemExit("\n".join([*(node.log_tail() for node in cluster.nodes.values()), "FAILED"]))


if __name__ == "__main__":
    main()
