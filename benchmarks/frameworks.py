"""Compare the backends of `contrib` with Redis and with Django's database on SQLite, under gunicorn with four workers.

Prints the medians of the rounds as a Markdown table. The contenders take turns, each with new data in every round.
It needs the packages of requirements/frameworks.txt, and redis-server on PATH.

    python benchmarks/frameworks.py

Eight connections each send one request at a time. A request updates a session, counts a hit, or enqueues a task.
Four task workers with their default settings then run the enqueued tasks, and after that one task at a time.
"""

import argparse
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from random import Random
from statistics import median

from helpers.peers import HOST, Redis, free_ports

from aegis_replication import sync

WORKERS, CONNECTIONS, SINGLE_TASKS = 4, 8, 10
WAIT_SECONDS_MAX = 300
LIMITS = {
    "fixed-window": "Requests/s, fixed window",
    "moving-window": "Requests/s, moving window",
    "sliding-window-counter": "Requests/s, sliding window",
}


class DefaultRedis(Redis):
    """A Redis server with its defaults, which flushes no write before its reply."""

    def arguments(self) -> list[list[str]]:
        return [["--bind", HOST, "--port", str(self.port), "--dir", str(self.directory)]]


@contextmanager
def aegis(directory: Path) -> Iterator[str]:
    """Yield the URL of a shared directory, whose node has ended afterwards."""
    with sync.open(directory / "data", shared=True):
        yield f"aegis://{directory}/data"


@contextmanager
def redis(kind: type[Redis], directory: Path) -> Iterator[str]:
    """Yield the URL of a new Redis server."""
    with kind(directory) as server:
        yield f"redis://{HOST}:{server.port}"


CONTENDERS = {
    "aegis": aegis,
    "Redis, flushing": lambda directory: redis(Redis, directory),
    "Redis, default": lambda directory: redis(DefaultRedis, directory),
    "SQLite, default": lambda _: nullcontext("sqlite:"),
    "SQLite, WAL": lambda _: nullcontext("sqlite:PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL"),
}


class Site:
    """The project's processes for the storage at `url`. They end with `stack`."""

    def __init__(self, url: str, directory: Path, stack: ExitStack) -> None:
        self.system, self._starts, self._stack = url.partition(":")[0], directory / "starts", stack
        self._environment = {
            **os.environ,
            "BENCH_URL": url,
            "BENCH_DIRECTORY": str(directory),
            "DJANGO_SETTINGS_MODULE": "helpers.frameworks_site",
        }
        self._starts.touch()
        (self._port,) = free_ports(1)
        if self.system == "sqlite":
            self._start("django", "migrate").wait()
        options = f"--workers {WORKERS} --bind {HOST}:{self._port} --log-level error --no-control-socket"
        self._start("gunicorn", *options.split(), "django.core.wsgi:get_wsgi_application()")
        wait_until(self._answers)

    def rate(self, path: str, seconds: float) -> tuple[float, int]:
        """Send requests for `seconds`, and return how many were answered in a second, and in all."""
        began = time.monotonic()

        def browse(_: int) -> int:
            cookie, count = b"", 0
            while time.monotonic() < began + seconds:
                cookie, count = self._request(path, cookie), count + 1
            return count

        with ThreadPoolExecutor(CONNECTIONS) as pool:
            total = sum(pool.map(browse, range(CONNECTIONS)))
        return total / (time.monotonic() - began), total

    def run_tasks(self, count: int) -> float:
        """Start the workers, and return their tasks per second for the later half of the `count` that are waiting."""
        for _ in range(WORKERS):
            self._start("django", "aegis_worker" if self.system == "aegis" else "db_worker", "--verbosity=0")
        starts = sorted(start for _, start in self._wait_for_starts(count))[count // 2 :]
        return (len(starts) - 1) / (starts[-1] - starts[0])

    def start_ms(self, random: Random) -> float:
        """Return the median time from the call of `enqueue` to the task's start, while all workers are idle."""
        count = len(self._wait_for_starts(0))
        for number in range(SINGLE_TASKS):
            time.sleep(random.uniform(0.1, 0.5))  # so that a worker that polls is met at any point of its pause
            self._request("enqueue")
            times = self._wait_for_starts(count + number + 1)
        return 1000 * median(start - enqueued for enqueued, start in times[count:])

    def _wait_for_starts(self, count: int) -> list[tuple[float, ...]]:
        """Wait until `count` tasks have started, and return the times of the enqueue and the start of each."""
        wait_until(lambda: self._starts.read_bytes().count(b"\n") >= count)
        return [tuple(map(float, line.split())) for line in self._starts.read_text().splitlines()]

    def _request(self, path: str, cookie: bytes = b"") -> bytes:
        """Send one request, and return the cookie of its reply."""
        with socket.create_connection((HOST, self._port)) as connection, connection.makefile("rb") as file:
            connection.sendall(b"GET /%s HTTP/1.0\r\nCookie: %s\r\n\r\n" % (path.encode(), cookie))
            reply = file.read()
        if reply.split()[1] != b"200":
            raise SystemExit(f"{self.system}: /{path} has failed: {reply[:200]!r}")
        return b"".join(re.findall(rb"sessionid=\w+", reply))

    def _answers(self) -> bool:
        """Return whether gunicorn serves requests."""
        with suppress(ConnectionError):
            return bool(self._request("session"))
        return False

    def _start(self, module: str, *arguments: str) -> subprocess.Popen[bytes]:
        """Run a Python module until the end of the stack."""
        command, folder = [sys.executable, "-m", module, *arguments], Path(__file__).parent
        process = subprocess.Popen(command, cwd=folder, env=self._environment, stdout=subprocess.DEVNULL)
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)
        return process


def wait_until(condition: Callable[[], bool]) -> None:
    """Wait until `condition` holds, and exit if that takes too long."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit("a server or worker makes no progress")
        time.sleep(0.1)


def measure(site: Site, seconds: float, random: Random) -> Iterator[tuple[str, float]]:
    """Yield the name and the value of each figure that the site's storage has."""
    site.rate("session", 1.5)  # until all workers have started
    yield "Requests/s, session update", site.rate("session", seconds)[0]
    for path, name in LIMITS.items() if site.system != "sqlite" else ():
        site.rate(path, seconds / 10)
        yield name, site.rate(path, seconds)[0]
    if site.system != "redis":
        earlier = site.rate("enqueue", seconds / 10)[1]
        rate, count = site.rate("enqueue", seconds)
        yield "Requests/s, enqueue", rate
        yield "Tasks/s", site.run_tasks(earlier + count)
        yield "Time to a task's start, ms", site.start_ms(random)


def main() -> None:
    """Run the rounds, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3, help="of each sample")
    parser.add_argument("--directory", help="on the disk to be measured")
    options, random = parser.parse_args(), Random(1)
    if not Redis.is_installed():
        raise SystemExit("redis-server is not on PATH: install Redis")
    samples = defaultdict(lambda: defaultdict(list))
    for number in range(options.rounds):
        for contender, storage in CONTENDERS.items():
            print(f"round {number + 1} of {options.rounds}: {contender}", file=sys.stderr)
            with ExitStack() as stack:
                directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory))).absolute()
                site = Site(stack.enter_context(storage(directory)), directory, stack)
                for name, value in measure(site, options.seconds, random):
                    samples[name][contender].append(value)
    print("| |", " | ".join(CONTENDERS), "|\n| --- |" + " ---: |" * len(CONTENDERS))
    for name, row in samples.items():
        print(
            "|", name, "|", " | ".join(f"{median(row[each]):,.0f}" if each in row else "" for each in CONTENDERS), "|"
        )


if __name__ == "__main__":
    main()
