"""Measure what a new process pays before its first answer, beside `import redis` and another checkout.

Prints the medians of the rounds as a Markdown table. The programs take turns, each in a new interpreter.

    python benchmarks/client_start.py
    python benchmarks/client_start.py --baseline ../release/src

CPU time and memory are those of the client's process, including the interpreter's start. The elapsed time ends with the
program's last statement, so for a stopped directory it is the time to the first answer. Needs Linux.
"""

import argparse
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import NamedTuple

SOURCE = Path(__file__).resolve().parents[1] / "src"
REDIS = "`import redis`"
SHARED = "from aegis_replication import sync; db = sync.open('data', shared=True, timeout=60); db.get('key')"

# By row: the measured statements, and those that follow the measurement.
PROGRAMS = {
    "import `connect`": ("from aegis_replication import connect", ""),
    "import `open`": ("from aegis_replication import open", ""),
    "import `sync`": ("from aegis_replication import sync", ""),
    "`sync`, and a get from a stopped directory": (SHARED, "db.close()"),
}

# VmHWM, since `ru_maxrss` also covers the parent's memory before the `exec`.
REPORT = """
import time
print(time.process_time(), time.monotonic(), end=" ")
print(__import__("io").open("/proc/self/status").read().partition("VmHWM:")[2].split()[0])
"""


class Sample(NamedTuple):
    """The cost of one program."""

    cpu_ms: float
    elapsed_ms: float
    mebibytes: float


def sample(program: str, cleanup: str, source: Path, folder: Path) -> Sample:
    """Run `program` in `folder` with the package in `source`. Bytecode is cached as in an installation."""
    import_path = os.pathsep.join(filter(None, [str(source), os.environ.get("PYTHONPATH")]))
    environment = os.environ | {"PYTHONPATH": import_path, "PYTHONDONTWRITEBYTECODE": ""}
    began = time.monotonic()
    output = subprocess.check_output([sys.executable, "-c", program + REPORT + cleanup], cwd=folder, env=environment)
    cpu_seconds, ended, kibibytes = map(float, output.split())
    return Sample(1e3 * cpu_seconds, 1e3 * (ended - began), kibibytes / 1024)


def measure(sources: dict[str, Path], rounds: int, parent: str | None) -> dict[tuple[str, str], Sample]:
    """Return the medians by program and checkout."""
    runs = {(REDIS, ""): ("import redis", "", SOURCE)}
    runs |= {(row, name): (*program, source) for row, program in PROGRAMS.items() for name, source in sources.items()}
    samples = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="start-", dir=parent) as root:
        for _ in range(rounds + 1):
            for (row, name), run in runs.items():
                (folder := Path(root, name)).mkdir(exist_ok=True)
                samples[row, name].append(sample(*run, folder))
    # The first round compiles the modules and creates the directories.
    return {key: Sample(*map(median, zip(*each[1:], strict=True))) for key, each in samples.items()}


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, metavar="SRC", help="the folder `src` of a checkout to compare with")
    parser.add_argument("--rounds", type=int, default=11, help="samples of each figure (11)")
    parser.add_argument("--data", help="where the directories are created; must be on a disk")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("give at least 1 round")
    if options.baseline and not (options.baseline / "aegis_replication").is_dir():
        parser.error(f"--baseline {options.baseline}: it doesn't contain the package")
    if options.data and not Path(options.data).is_dir():
        parser.error(f"--data {options.data}: no such directory")
    if not find_spec("redis"):
        parser.error("redis is missing: run `make bench-peers`")
    sources = {"current": SOURCE} | ({"baseline": options.baseline.resolve()} if options.baseline else {})
    medians = measure(sources, options.rounds, options.data)
    print("| Program | Checkout | CPU, ms | CPU / redis | Elapsed, ms | Peak memory, MiB |")
    print("| --- | --- | ---: | ---: | ---: | ---: |")
    for (row, name), each in medians.items():
        ratio = each.cpu_ms / medians[REDIS, ""].cpu_ms
        print(f"| {row} | {name} | {each.cpu_ms:.0f} | {ratio:.2f} | {each.elapsed_ms:.0f} | {each.mebibytes:.1f} |")
    print(f"\nMedian of {options.rounds} rounds on {os.cpu_count()} cores; Python {platform.python_version()}.")


if __name__ == "__main__":
    main()
