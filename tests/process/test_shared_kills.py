"""Random kills of the workers and the node of a shared directory, under bank transfers and a queue.

    SHARED_KILLS=100 SHARED_SEED=7 .venv/bin/pytest -s tests/process/test_shared_kills.py

The seed fixes the victims and the workers' choices, but not what a process is doing when it is killed.
"""

import multiprocessing
import os
import signal
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import pytest

from aegis_replication import sync
from tests.support import disk_extra, variants
from tests.support.shared_nodes import kill_nodes, no_node_left, wait_ended
from tests.support.waiting import HUNG_SECONDS, until

KILLS, SEED = int(os.environ.get("SHARED_KILLS", "6")), int(os.environ.get("SHARED_SEED", "1"))
WORKERS, ACCOUNTS = 4, 8
VISIBILITY_SECONDS = 3600  # no claim lapses, so a worker that loses one has found a fault


def transfer(tx: sync.Transaction, step: str, source: int, target: int, amount: int) -> None:
    """Move money, and count that this transfer was applied."""
    tx.increment(f"accounts/{source}", -amount)
    tx.increment(f"accounts/{target}", amount)
    tx.increment(f"transfers/{step} {source} {target} {amount}")


def finish(tx: sync.Transaction, jobs: sync.Queue[str], job: sync.Job[str]) -> None:
    """Acknowledge a job, and count that it was done."""
    tx.increment(f"done/{job.value}")
    jobs.within(tx).ack(job)


def calls_of(db: sync.Database, name: str) -> Iterator[str]:
    """Make the calls of one worker for ever, and yield what each has acknowledged."""
    random, jobs = Random(f"{SEED}/{name}"), db.queue("jobs", str, visibility=VISIBILITY_SECONDS)
    for number in count(1):
        step, (source, target), amount = f"{name}.{number}", random.sample(range(ACCOUNTS), 2), random.randint(1, 99)
        db.transact(partial(transfer, step=step, source=source, target=target, amount=amount))
        yield f"transfers/{step} {source} {target} {amount}"
        jobs.put(step)  # without an id, which would hide a doubled put
        yield f"queued/{step}"
        if job := jobs.get(timeout=0):
            db.transact(partial(finish, jobs=jobs, job=job))
            yield f"done/{job.value}"
        assert db.increment(f"steps/{name}") == number


def work(folder: Path, store: str, name: str) -> None:
    """Record each acknowledged call in a file until the file `stop` exists, and any error in another."""
    try:
        with (
            sync.open(folder / "data", shared=True, store=store, timeout=HUNG_SECONDS) as db,
            (folder / f"{name}.calls").open("ab", buffering=0) as record,
        ):
            for call in calls_of(db, name):
                record.write(f"{call}\n".encode())
                if (folder / "stop").exists():
                    break
    except BaseException:
        (folder / f"{name}.error").write_text(traceback.format_exc())
        raise


class Workers:
    """The processes of an application, which are forked as a web server's are."""

    def __init__(self, folder: Path, store: str) -> None:
        self._folder, self._store, self._names = folder, store, (f"w{number}" for number in count())
        self.running = [self._start() for _ in range(WORKERS)]

    def replace(self, index: int) -> None:
        """Kill a worker, and start another."""
        self.running[index].kill()
        self.running[index].join()
        assert self.running[index].exitcode == -signal.SIGKILL, self.errors()
        self.running[index] = self._start()

    def wait_for_progress(self) -> None:
        """Wait until each worker has made another call."""
        files = [self._folder / f"{each.name}.calls" for each in self.running]
        sizes = {file: file.stat().st_size for file in files}
        until("each worker continues", lambda: self.errors() or all(f.stat().st_size > n for f, n in sizes.items()))
        assert not self.errors(), self.errors()

    def stop(self) -> None:
        """Let all workers end by themselves."""
        (self._folder / "stop").touch()
        for each in self.running:
            each.join(2 * HUNG_SECONDS)
        assert [each.exitcode for each in self.running] == [0] * WORKERS, self.errors()

    def errors(self) -> str:
        """Return the tracebacks of all workers that have failed."""
        return "".join(file.read_text() for file in self._folder.glob("*.error"))

    def acknowledged(self) -> list[str]:
        """Return the calls that all workers have recorded, without a line that a kill has cut short."""
        return [call for file in self._folder.glob("*.calls") for call in file.read_text().split("\n")[:-1]]

    def _start(self) -> multiprocessing.process.BaseProcess:
        """Start a worker with a new name."""
        name = next(self._names)
        (self._folder / f"{name}.calls").touch()
        process = multiprocessing.get_context("fork").Process(None, work, name, (self._folder, self._store, name))
        process.start()
        return process


def kill_at_random(workers: Workers, directory: Path) -> Counter[str]:
    """Kill workers and nodes, and return how many of each. Some kills follow so soon that they hit a recovery."""
    random, victims = Random(SEED), Counter[str]()
    for number in range(KILLS):
        if number == 0 or random.random() < 0.7:
            workers.wait_for_progress()
        time.sleep(random.uniform(0, 0.2))
        victims[victim := random.choice(["workers", "nodes"])] += 1
        if victim == "nodes":
            until("a node runs", lambda: kill_nodes(directory))
        else:
            workers.replace(random.randrange(WORKERS))
    workers.wait_for_progress()
    return victims


@pytest.mark.long
@pytest.mark.timeout(300 + 10 * KILLS)
@pytest.mark.parametrize("store", ["memory", *variants.long("disk")])
def test_random_kills_lose_and_double_nothing_and_fail_no_survivor(tmp_path: Path, store: str) -> None:
    if store == "disk":
        disk_extra.skip_without_rocksdict()
    print(f"\nSHARED_SEED={SEED} SHARED_KILLS={KILLS}, {store} store")

    with no_node_left(tmp_path / "data") as directory:
        workers = Workers(tmp_path, store)
        try:
            victims = kill_at_random(workers, directory)
            workers.stop()
        finally:
            for each in workers.running:
                each.kill()
        wait_ended(directory)

    with sync.open(directory) as db:
        balances = {int(item.key.split(b"/")[1]): int(item.value) for item in db.scan(prefix="accounts/")}
        applied = Counter(f"queued/{job.value}" for job in db.queue("jobs", str).jobs())
        for item in [*db.scan(prefix="transfers/"), *db.scan(prefix="done/")]:
            applied[item.key.decode()] += int(item.value)
            if item.key.startswith(b"done/"):
                applied[item.key.decode().replace("done/", "queued/")] += 1
    expected, acknowledged = Counter[int](), workers.acknowledged()
    for _, source, target, amount in (call.split() for call in applied if call.startswith("transfers/")):
        expected.update({int(source): -int(amount), int(target): int(amount)})
    lost, doubled = set(acknowledged) - set(applied), [call for call, times in applied.items() if times > 1]
    calls = Counter(call.partition("/")[0] for call in acknowledged)
    print(f"killed: {dict(victims)}; acknowledged: {dict(calls)}; lost: {len(lost)}; doubled: {len(doubled)}")
    assert (lost, doubled) == (set(), [])
    assert len(set(acknowledged)) == len(acknowledged)
    assert len(applied) - len(acknowledged) <= victims["workers"]  # each had at most one call in flight
    assert balances == dict(expected)
    assert sum(balances.values()) == 0
    assert calls.keys() == {"transfers", "queued", "done"}
