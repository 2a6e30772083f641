"""Entry points that run one seed or many seeds, and save and replay a failed run. They print nothing."""

import os
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import msgspec

from aegis_replication import __version__
from aegis_replication.errors import UNDECODABLE, AegisError, IncompatibleVersion, InvalidArgument
from aegis_replication.simulation import mutants
from aegis_replication.simulation.driver import Options, Report, Violation, combine, drive
from aegis_replication.simulation.scenarios import SCENARIOS, select
from aegis_replication.simulation.subject import find_subject

SEEDS_PER_TASK = 4

ENVIRONMENT = {"PYTHONHASHSEED": "1", "TZ": "UTC"}
"""The environment variables of the processes that run a user's own machine, so that a seed gives the same run again."""

RECORDING_FORMAT = 1
_RECORDING_BYTES_MAX = 16 * 1024 * 1024


def run(
    seed: int,
    *,
    scenario: str | None = None,
    mutant: str | None = None,
    machine: str | None = None,
    shards: int | None = None,
    transactions: bool = False,
    crdt: bool = False,
) -> Report:
    """Run one seed to its end or its first violation. Equal arguments give equal reports.

    `scenario` is a name from `aegis simulate --scenario list`. It defaults to the mutant's scenario, else to "shards"
    if `shards` gives a number of shards, else to "replication". `transactions` and `crdt` are shorthand for the
    scenarios of those names. `mutant` names a known bug to apply during the run. `machine` names a class of your own
    ("package.module:Class") to replicate instead of the key-value machine; with `shards`, it runs as instances.
    """
    options = select(scenario, mutant=mutant, machine=machine, shards=shards, transactions=transactions, crdt=crdt)
    return run_seed(seed, options)


def run_seed(seed: int, options: Options, on_line: Callable[[str], object] | None = None, from_step: int = 0) -> Report:
    """Run one seed with validated options. `on_line` receives each line of the trace, starting at `from_step`."""
    with nullcontext() if options.mutant is None else mutants.find(options.mutant).applied():
        prepared = SCENARIOS[options.scenario].make(seed, options)
        if on_line is not None:
            prepared.cluster.trace.tell(on_line, from_step=from_step)
        return drive(prepared, options)


# --- many seeds -----------------------------------------------------------------------------------------------------


def run_many(
    seeds: Iterable[int],
    *,
    scenario: str | None = None,
    mutant: str | None = None,
    machine: str | None = None,
    shards: int | None = None,
    transactions: bool = False,
    crdt: bool = False,
    workers: int = 2,
    stop_at_first: bool = False,
    on_report: Callable[[int, Report], None] | None = None,
) -> Report:
    """Run many seeds in `workers` processes (1: in this process), and return the sum of their reports.

    `on_report` is called with each seed and its report, in order of completion. `stop_at_first` skips the remaining
    seeds after a failure. A `machine` of your own always runs in other processes. See `run` for the other arguments.

    Raises AegisError if a worker is killed.
    """
    wanted = list(seeds)
    if not wanted:
        raise InvalidArgument("no seeds to run: give at least one")
    options = select(scenario, mutant=mutant, machine=machine, shards=shards, transactions=transactions, crdt=crdt)
    run_one = partial(run_seed, options=options)
    find_subject(machine)
    found: dict[int, Report] = {}
    # Close the generator on an interrupt, or the workers would run all remaining seeds.
    with closing(_run_seeds(wanted, run_one, workers, ENVIRONMENT if machine else None)) as reports:
        for seed, report in reports:
            found[seed] = report
            if on_report is not None:
                on_report(seed, report)
            if stop_at_first and not report.is_good:
                break
    return combine(found)


def _run_seeds(
    seeds: list[int], run_one: Callable[[int], Report], workers: int, environment: dict[str, str] | None
) -> Generator[tuple[int, Report]]:
    if environment is None and (workers <= 1 or len(seeds) <= SEEDS_PER_TASK):
        for seed in seeds:
            yield seed, run_one(seed)
        return
    tasks = [seeds[first : first + SEEDS_PER_TASK] for first in range(0, len(seeds), SEEDS_PER_TASK)]
    with ProcessPoolExecutor(max(1, min(workers, len(tasks))), get_context("spawn")) as pool:
        with _temporary_environment(environment or {}):  # processes start as work is submitted
            playing = {pool.submit(_run_and_encode_reports, task, run_one): task for task in tasks}
        try:
            for done in as_completed(playing):
                for seed, packed in zip(playing[done], done.result(), strict=True):
                    yield seed, msgspec.msgpack.decode(packed, type=Report)
        except BrokenProcessPool:
            raise AegisError(
                "a worker process was killed while it ran seeds (out of memory?): try again, with fewer workers"
            ) from None
        finally:
            for future in playing:  # a pool that is collected before its thread wakes up doesn't cancel them
                future.cancel()


@contextmanager
def _temporary_environment(variables: dict[str, str]) -> Iterator[None]:
    """Give processes that are started in this block these environment variables."""
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value


def _run_and_encode_reports(seeds: list[int], run_one: Callable[[int], Report]) -> list[bytes]:
    return [msgspec.msgpack.encode(run_one(seed)) for seed in seeds]


class Recording(msgspec.Struct, frozen=True):
    """The arguments that reproduce a failed run, and the violation that the run found."""

    format: int
    version: str
    seed: int
    mutant: str | None
    violation: Violation
    machine: str | None = None
    shards: int = 0
    transactions: bool = False
    crdt: bool = False
    scenario: str | None = None  # None in files of earlier versions, where the fields above select the scenario


def save_recording(path: str | Path, report: Report) -> Recording:
    """Write the first failure of `report` to a JSON file for `replay`."""
    if not report.failures:
        raise InvalidArgument("nothing failed: there is no run to record")
    first = report.failures[0]
    recording = Recording(
        RECORDING_FORMAT,
        __version__,
        first.seed,
        report.mutant,
        first,
        report.machine,
        report.shards,
        report.transactions is not None,
        crdt=report.crdt,
        scenario=report.scenario,
    )
    Path(path).write_bytes(msgspec.json.format(msgspec.json.encode(recording), indent=2) + b"\n")
    return recording


def load_recording(path: str | Path) -> Recording:
    """Read a recording. Raises InvalidArgument for any other file, and IncompatibleVersion for a newer format."""
    try:
        with Path(path).open("rb") as file:
            raw = file.read(_RECORDING_BYTES_MAX)  # a longer file fails to decode
        head = msgspec.json.decode(raw)
        if isinstance(head, dict) and head.get("format", RECORDING_FORMAT) != RECORDING_FORMAT:
            raise IncompatibleVersion(
                f"{path}: a recording of format {head['format']}; this release supports {RECORDING_FORMAT}"
            )
        return msgspec.json.decode(raw, type=Recording)
    except OSError as error:
        raise InvalidArgument(f"{path}: {error.strerror}: give a file written by `aegis simulate --record`") from None
    except UNDECODABLE as error:
        raise InvalidArgument(
            f"{path}: not a recording ({error}): give a file written by `aegis simulate --record`"
        ) from None


def replay(recording: Recording, *, last: int = 200, on_line: Callable[[str], Any] | None = None) -> Violation | None:
    """Repeat a recorded run, and return its violation, or None if the run now passes.

    `on_line` receives each line of the trace, starting `last` steps before the recorded violation.
    """
    options = select(
        recording.scenario,
        mutant=recording.mutant,
        machine=recording.machine,
        shards=recording.shards or None,
        transactions=recording.transactions and not recording.scenario,
        crdt=recording.crdt and not recording.scenario,
    )
    report = run_seed(recording.seed, options, on_line, from_step=max(0, recording.violation.step - last))
    return next(iter(report.failures), None)
