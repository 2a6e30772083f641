"""Random kills, deploys and rollbacks beside a shared directory, under bank transfers, a queue and a replicated class.

    SHARED_KILLS=100 SHARED_SEED=7 .venv/bin/pytest -s tests/process/test_shared_kills.py

The seed fixes the victims, the deploys and the workers' choices, but not what a process is doing when it is killed.
"""

import importlib
import multiprocessing
import os
import runpy
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from aegis_replication import sync
from tests.support import disk_extra, variants
from tests.support.shared_nodes import kill_nodes, no_node_left, wait_ended
from tests.support.waiting import HUNG_SECONDS, until

KILLS, SEED = int(os.environ.get("SHARED_KILLS", "6")), int(os.environ.get("SHARED_SEED", "1"))
WORKERS, ACCOUNTS, RELEASES = 4, 8, 3
KILLS_PER_DEPLOY = 3
VISIBILITY_SECONDS = 3600  # no claim lapses, so a worker that loses one has found a fault

LEDGER = """
from aegis_replication import sync

class Ledger(sync.StateMachine):
    notes: dict[str, int] = {}

    @sync.command
    def note(self, step: str) -> int:
        self.notes[step] = self.notes.get(step, 0) + 1
        return RELEASE

    @sync.query
    def counts(self) -> dict[str, int]:
        return self.notes
"""


class Deploy(NamedTuple):
    """A release in a folder, and the time from which it was installed there."""

    release: int
    code: Path
    began: float


class Call(NamedTuple):
    """An acknowledged call. Only a call of the class knows the `release` that has run it; the others have 0."""

    name: str
    release: int
    began: float
    ended: float
    deploy: Deploy  # of the worker


def transfer(tx: sync.Transaction, step: str, source: int, target: int, amount: int) -> None:
    """Move money, and count that this transfer was applied."""
    tx.increment(f"accounts/{source}", -amount)
    tx.increment(f"accounts/{target}", amount)
    tx.increment(f"transfers/{step} {source} {target} {amount}")


def finish(tx: sync.Transaction, jobs: sync.Queue[str], job: sync.Job[str]) -> None:
    """Acknowledge a job, and count that it was done."""
    tx.increment(f"done/{job.value}")
    jobs.within(tx).ack(job)


def calls_of(db: sync.Database, ledger: type, name: str) -> Iterator[tuple[str, int]]:
    """Make the calls of one worker for ever, and yield the name and the release of each, as `Call` has them."""
    random, jobs = Random(f"{SEED}/{name}"), db.queue("jobs", str, visibility=VISIBILITY_SECONDS)
    for number in count(1):
        step, (source, target), amount = f"{name}.{number}", random.sample(range(ACCOUNTS), 2), random.randint(1, 99)
        db.transact(partial(transfer, step=step, source=source, target=target, amount=amount))
        yield f"transfers/{step} {source} {target} {amount}", 0
        yield f"noted/{step}", db.machine(ledger).note(step)
        jobs.put(step)  # without an id, which would hide a doubled put
        yield f"queued/{step}", 0
        if job := jobs.get(timeout=0):
            db.transact(partial(finish, jobs=jobs, job=job))
            yield f"done/{job.value}", 0
        assert db.increment(f"steps/{name}") == number


def work(folder: Path, store: str, code: Path, name: str) -> None:
    """Record each acknowledged call in a file until the file `stop` exists, and any error in another."""
    try:
        sys.path.insert(0, str(code))
        ledger = importlib.import_module("ledger").Ledger
        with (
            sync.open(folder / "data", shared=True, store=store, machines=[ledger], timeout=HUNG_SECONDS) as db,
            (folder / f"{name}.calls").open("ab", buffering=0) as record,
        ):
            began = time.monotonic()  # all processes of a machine share this clock
            for call, release in calls_of(db, ledger, name):
                record.write(f"{call},{release},{began},{time.monotonic()}\n".encode())
                began = time.monotonic()
                if (folder / "stop").exists():
                    break
    except BaseException:
        (folder / f"{name}.error").write_text(traceback.format_exc())
        raise


class Workers:
    """The processes of an application, which are forked as a web server's are."""

    def __init__(self, folder: Path, store: str) -> None:
        self._folder, self._store, self._names = folder, store, (f"w{number}" for number in count())
        self.deploys: list[Deploy] = []
        self.started: dict[str, Deploy] = {}  # by the workers' names
        self.install(2, folder / "release2")
        self.running = [self._start() for _ in range(WORKERS)]

    def install(self, release: int, code: Path) -> None:
        """Write a release into the folder `code`, from which the workers start from now on."""
        self.deploys.append(Deploy(release, code, time.monotonic()))
        code.mkdir(exist_ok=True)
        # The sizes differ, because Python reuses the bytecode of a file with the same size and second of change.
        (code / "ledger.new").write_text(f"{LEDGER}\nRELEASE = {release}" + "\n" * release)
        (code / "ledger.new").replace(code / "ledger.py")

    def replace(self, index: int) -> None:
        """Kill a worker, and start one of the latest deploy."""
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

    def acknowledged(self) -> list[Call]:
        """Return the calls that all workers have recorded, without a line that a kill has cut short."""
        calls = []
        for worker, deploy in self.started.items():
            for line in (self._folder / f"{worker}.calls").read_text().split("\n")[:-1]:
                name, release, began, ended = line.split(",")
                calls.append(Call(name, int(release), float(began), float(ended), deploy))
        return calls

    def _start(self) -> multiprocessing.process.BaseProcess:
        """Start a worker with a new name."""
        name = next(self._names)
        (self._folder / f"{name}.calls").touch()
        self.started[name] = self.deploys[-1]
        arguments = self._folder, self._store, self.deploys[-1].code, name
        process = multiprocessing.get_context("fork").Process(None, work, name, arguments)
        process.start()
        return process


def deploy_at_random(workers: Workers, random: Random) -> None:
    """Install a later or an earlier release, and replace one worker. The others run on until they are killed."""
    workers.wait_for_progress()  # an old worker that opened the directory after the new one would count as a rollback
    last, number = workers.deploys[-1], len(workers.deploys)
    release = random.choice([each for each in range(1, RELEASES + 1) if each != last.release])
    # In turn, so that a short run has both a new folder and a deploy over the old files.
    folders = [last.code.with_name(f"release{release}"), last.code.with_name(f"new{number}"), last.code]
    workers.install(release, folders[number % len(folders)])
    workers.replace(random.randrange(WORKERS))


def kill_at_random(workers: Workers, directory: Path) -> Counter[str]:
    """Kill workers and nodes between deploys, and return how many of each. Some kills hit a recovery or a deploy."""
    random, victims = Random(SEED), Counter[str]()
    for number in range(KILLS):
        if is_deploying := number % KILLS_PER_DEPLOY == 0:
            deploy_at_random(workers, random)
        if random.random() < 0.7:
            workers.wait_for_progress()
        elif is_deploying:
            time.sleep(random.uniform(0, 1))  # the new node needs about this long to take over
        time.sleep(random.uniform(0, 0.2))
        victims[victim := random.choice(["workers", "nodes"])] += 1
        if victim == "nodes":
            until("a node runs", lambda: kill_nodes(directory))
        else:
            workers.replace(random.randrange(WORKERS))
    workers.wait_for_progress()
    return victims


def calls_under(deploys: list[Deploy], calls: list[Call]) -> Iterator[tuple[Deploy, Call]]:
    """Yield each deploy with each call of the class that its own workers have made before the next deploy.

    An older worker may start its own code after a kill, and use it until one of those workers makes a call.
    """
    for deploy, end in zip(deploys, [*(each.began for each in deploys[1:]), float("inf")], strict=True):
        yield from ((deploy, call) for call in calls if call.release and call.deploy == deploy and call.ended < end)


@pytest.mark.long
@pytest.mark.timeout(300 + 10 * KILLS)
@pytest.mark.parametrize("store", ["memory", *variants.long("disk")])
def test_each_call_runs_once_and_new_workers_run_their_release_through_kills(tmp_path: Path, store: str) -> None:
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

    ledger = runpy.run_path(str(workers.deploys[-1].code / "ledger.py"))["Ledger"]
    with sync.open(directory, machines=[ledger]) as db:
        balances = {int(item.key.split(b"/")[1]): int(item.value) for item in db.scan(prefix="accounts/")}
        applied = Counter(f"queued/{job.value}" for job in db.queue("jobs", str).jobs())
        applied.update({f"noted/{step}": times for step, times in db.machine(ledger).counts().items()})
        for item in [*db.scan(prefix="transfers/"), *db.scan(prefix="done/")]:
            applied[item.key.decode()] += int(item.value)
            if item.key.startswith(b"done/"):
                applied[item.key.decode().replace("done/", "queued/")] += 1
    recorded = workers.acknowledged()
    expected, acknowledged = Counter[int](), [call.name for call in recorded]
    for _, source, target, amount in (call.split() for call in applied if call.startswith("transfers/")):
        expected.update({int(source): -int(amount), int(target): int(amount)})
    lost, doubled = set(acknowledged) - set(applied), [call for call, times in applied.items() if times > 1]
    calls = Counter(call.partition("/")[0] for call in acknowledged)
    print(f"killed: {dict(victims)}; acknowledged: {dict(calls)}; lost: {len(lost)}; doubled: {len(doubled)}")
    checked = list(calls_under(workers.deploys, recorded))
    print("deploys:", ", ".join(f"{each.release} in {each.code.name}" for each in workers.deploys))
    print(f"release checked in {len(checked)} calls")
    assert checked
    assert [(deploy, call) for deploy, call in checked if call.release != deploy.release] == []
    assert (lost, doubled) == (set(), [])
    assert len(set(acknowledged)) == len(acknowledged)
    assert len(applied) - len(acknowledged) <= len(workers.started) - WORKERS  # one in flight per killed worker
    assert balances == dict(expected)
    assert sum(balances.values()) == 0
    assert calls.keys() == {"transfers", "noted", "queued", "done"}
