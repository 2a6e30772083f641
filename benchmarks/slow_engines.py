"""Count elections while the methods of a storage engine are slow, and check that other shards keep serving.

Each case starts node processes with the default settings. In the cases command, query, checkpoint and restore, that
method is slow in two shards at once: busy in Python in one, and asleep without the GIL, like native code, in the other.
In the case sixteen, all of sixteen shards get a command that is busy in Python. The exit status is 1 if a case fails.

    python benchmarks/slow_engines.py [--seconds 30] [--cases command sixteen] [--modes python]
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path

import msgspec

import aegis_replication as aegis
from aegis_replication._client.rpc.blocking import Connection
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import ShardRow
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cluster import Cluster
from aegis_replication.shard.catalog import Sharding
from aegis_replication.storage_engine import Command, Query, StorageEngine, handles

CASES = ("command", "query", "checkpoint", "restore", "sixteen")
MODES = ("python", "native")
SLOW_LINE = "a slow call begins"


class Delay(Command[None], tag=1):
    """Makes the later calls of one method slow in a shard."""

    method: str = ""
    mode: str = ""
    seconds: float = 0.0


class Write(Command[None], tag=2):
    """A command without an effect."""


class Read(Query[None], tag=3):
    """A query without a result."""


class Slow(StorageEngine):
    """An engine whose whole state is its last Delay."""

    kind = "slow"

    def open(self, directory: Path) -> None:
        path = directory / "delay"
        self.delay = msgspec.json.decode(path.read_bytes(), type=Delay) if path.exists() else Delay()
        self.spend("restore")

    def checkpoint(self, directory: Path) -> None:
        self.spend("checkpoint")
        (directory / "delay").write_bytes(msgspec.json.encode(self.delay))

    def digest(self) -> bytes:
        return msgspec.json.encode(self.delay)

    def close(self) -> None:
        pass

    @handles(Delay)
    def set_delay(self, command: Delay) -> None:
        self.delay = command

    @handles(Write)
    def write(self, command: Write) -> None:
        self.spend("command")

    @handles(Read)
    def read(self, query: Read) -> None:
        self.spend("query")

    def spend(self, method: str) -> None:
        """Take the time of the delay, if it is for `method`."""
        if method == self.delay.method:
            print(SLOW_LINE, file=sys.stderr, flush=True)
            end = time.monotonic() + self.delay.seconds
            if self.delay.mode == "native":
                time.sleep(self.delay.seconds)
            while time.monotonic() < end:
                pass


def discard_log(nodes: LocalProcesses, shard: int, leader: str) -> None:
    """Make a leader replace its log by a snapshot, so that a new replica needs that."""
    index = nodes.reports([leader])[leader].replicas[shard].applied_index
    with Connection(nodes.url_of(nodes.nodes[leader])) as connection:
        for _ in range(2):  # the first request takes the snapshot
            connection.ask(wire.SNAPSHOT, index.to_bytes(8, "little"), group=shard)
            time.sleep(0.5)


async def measure(nodes: LocalProcesses, case: str, modes: list[str], seconds: float) -> bool:
    """Run one case, print its row, and return whether it has passed."""
    method, timeout = "command" if case == "sixteen" else case, 30 + 10 * seconds
    shards = (await asyncio.to_thread(nodes.wait_at_rest)).shards
    slow, others = shards[: len(modes)], shards[len(modes) :]

    async def provoke(shard: ShardRow) -> None:
        if method == "restore":
            await asyncio.to_thread(discard_log, nodes, shard.id, shard.voters[0])
            (spare,) = nodes.nodes.keys() - shard.voters
            await Cluster(db).move(shard.id, shard.voters[-1], spare, timeout=timeout)
        elif method == "query":
            await db.query(Read(), shard=shard.id)
        else:
            await db.call(Write(), shard=shard.id)

    async with aegis.connect(nodes.url, timeout=timeout) as db:
        for shard, mode in zip(slow, modes):
            await db.call(Delay(method, mode, seconds), shard=shard.id)
        terms, began, waits, stalls = nodes.terms(), time.monotonic(), [], set()
        calls = [db.backup(nodes.directory / "backup")] if method == "checkpoint" else map(provoke, slow)
        work = asyncio.gather(*calls, return_exceptions=True)
        while not work.done():
            for shard in others:
                asked = time.monotonic()
                await db.call(Write(), shard=shard.id)
                waits.append(time.monotonic() - asked)
            reports = await asyncio.to_thread(nodes.reports)
            stalls |= {each.stalled for report in reports.values() for each in report.replicas.values()} - {""}
            await asyncio.wait([work], timeout=0.2)
    took, elections = time.monotonic() - began, sum(nodes.terms().values()) - sum(terms.values())
    runs = sum(node.log_path.read_text().count(SLOW_LINE) for node in nodes.nodes.values())
    problems = [*(repr(each) for each in work.result() if isinstance(each, Exception)), *sorted(stalls)[:1]]
    if not len(slow) <= runs <= len(slow) * (3 if method == "command" else 1):
        problems.append("wrong number of slow calls")
    has_served = max(waits, default=0.0) < min(seconds / 2, 2.0)
    served = f"{'yes' if has_served else 'NO'}: {len(waits)} writes, longest {max(waits):.3f} s" if others else "-"
    row = (case, ", ".join(dict.fromkeys(modes)), f"{took:.1f}", runs, elections, served, "; ".join(problems) or "none")
    print(f"| {' | '.join(map(str, row))} |", flush=True)
    return has_served and not elections and not problems


def run_case(case: str, modes: list[str], seconds: float) -> bool:
    """Start a cluster for one case, and return whether the case has passed."""
    paths = filter(None, (str(Path(__file__).resolve().parent), os.environ.get("PYTHONPATH")))
    with (
        tempfile.TemporaryDirectory(prefix="slow-engines-") as directory,
        LocalProcesses(
            Path(directory),
            count=4 if case == "restore" else 3,
            sharding=Sharding("hash", shard_count=16 if case == "sixteen" else 8, split_bytes=0, auto_rebalance=False),
            options=["--state-machine", "slow_engines:Slow"],
            environment={"PYTHONPATH": os.pathsep.join(paths)},
        ) as nodes,
    ):
        nodes.start()
        return asyncio.run(measure(nodes, case, ["python"] * 16 if case == "sixteen" else modes, seconds))


def main() -> None:
    """Print a Markdown table with a row for each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30.0, help="the duration of each slow call (30)")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES, help="one slow shard for each")
    options = parser.parse_args()
    print("| Case | Modes | Seconds | Slow calls | Elections | Other shards served | Problems |")
    print("| --- | --- | ---: | ---: | ---: | --- | --- |")
    passed = [run_case(case, options.modes, options.seconds) for case in options.cases]
    sys.exit(not all(passed))


if __name__ == "__main__":
    main()
