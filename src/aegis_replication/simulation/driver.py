"""The driver of a simulated run: the phases that every scenario implements, and the report of the result."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
from xxhash import xxh3_128

from aegis_replication.errors import AegisError, InvariantBroken
from aegis_replication.simulation.checkers.linearizability import Undecided
from aegis_replication.simulation.cluster import Cluster

_SUMMED_FIELDS = (
    *("seeds", "events", "simulated_seconds", "operations_acknowledged", "operations_unknown", "elections"),
    *("undecided", "moves", "splits", "merges"),
)


class Violation(msgspec.Struct, frozen=True):
    """An invariant that a run violated, with the step and the last lines of the trace."""

    seed: int
    invariant: str
    detail: str
    step: int  # of the run's clock: a replay stops there
    at_ms: float
    story: tuple[str, ...]

    def __str__(self) -> str:
        return "\n".join((f"seed {self.seed} at {self.at_ms:.3f} ms: {self.invariant}: {self.detail}", *self.story))


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run, or the sum of several."""

    seeds: int
    events: int  # steps taken on virtual time
    simulated_seconds: float
    operations_acknowledged: int
    operations_unknown: int
    faults: dict[str, int]
    elections: int
    violations: tuple[Violation, ...] = ()
    not_live: tuple[Violation, ...] = ()  # runs whose cluster did not recover after the faults ended
    undecided: int = 0  # histories with too many orders to try
    trace_digest: str = ""
    mutant: str | None = None
    machine: str | None = None
    shards: int = 0  # of each cluster; 0: the clusters weren't sharded
    moves: int = 0  # replicas of shards that were copied to another node
    splits: int = 0  # of shards
    merges: int = 0
    transactions: int | None = None  # over several shards that were committed; None: the runs had no such workload
    crdt: bool = False  # whether the clients used objects instead of keys
    scenario: str | None = None

    @property
    def is_good(self) -> bool:
        return not (self.violations or self.not_live or self.undecided)

    @property
    def failures(self) -> tuple[Violation, ...]:
        """The safety and liveness violations, sorted by seed."""
        return tuple(sorted((*self.violations, *self.not_live), key=lambda each: each.seed))


def combine(reports: dict[int, Report]) -> Report:
    """Return the sum of reports, given by seed. The digest covers all their digests in seed order."""
    ordered = [reports[seed] for seed in sorted(reports)]
    faults: Counter[str] = Counter()
    digest = xxh3_128()
    for seed in sorted(reports):
        faults.update(reports[seed].faults)
        digest.update(f"{seed} {reports[seed].trace_digest}\n".encode())
    return msgspec.structs.replace(
        ordered[0],
        **{name: sum(getattr(each, name) for each in ordered) for name in _SUMMED_FIELDS},
        faults=dict(faults),
        violations=tuple(violation for each in ordered for violation in each.violations),
        not_live=tuple(violation for each in ordered for violation in each.not_live),
        trace_digest=digest.hexdigest(),
        transactions=None if ordered[0].transactions is None else sum(each.transactions or 0 for each in ordered),
    )


class Options(NamedTuple):
    """Everything besides the seed that determines a run."""

    scenario: str
    mutant: str | None = None
    machine: str | None = None  # a user's state machine, as "package.module:Class"
    shards: int = 0  # 0: the cluster is not sharded


class Run(ABC):
    """One seed of a scenario. The constructor builds the cluster, and `drive` calls the four phases in order.

    Each phase may raise InvariantBroken.
    """

    counted: tuple[str, ...]  # the keys of `cluster.faults` that the report lists
    cluster: Cluster

    @abstractmethod
    def start(self) -> None:
        """Start the clients."""

    @abstractmethod
    def inject_faults(self) -> None:
        """Run the cluster with faults."""

    @abstractmethod
    def heal(self) -> None:
        """End the faults, stop the clients, and wait until the cluster has recovered."""

    @abstractmethod
    def check(self) -> None:
        """Check the invariants that apply to the final state and the whole history."""

    def report_fields(self) -> dict[str, Any]:
        """Return the fields of `Report` that are specific to the scenario."""
        return {}


class Scenario(NamedTuple):
    """A kind of simulated run, and the options that it accepts."""

    summary: str
    make: Callable[[int, Options], Run]  # called with the seed
    shards_min: int | None = None  # None: the scenario can't be sharded
    shards_default: int = 3  # if it can be
    accepts_machine: bool = False


def drive(run: Run, options: Options) -> Report:
    """Execute the phases of `run` up to the first violation, and return the report."""
    cluster = run.cluster
    failures: list[Violation] = []
    undecided = 0
    try:
        run.start()
        run.inject_faults()
        run.heal()
        run.check()
    except InvariantBroken as broken:
        failures.append(_violation(cluster, broken.invariant, broken.detail))
    except Undecided:
        undecided = 1
    except AegisError as error:  # reported as a violation, so that the seed is named
        failures.append(_violation(cluster, "no error of the simulation's own", repr(error)))
    return Report(
        seeds=1,
        events=cluster.clock.steps,
        simulated_seconds=cluster.clock.now_ms / 1000.0,
        operations_acknowledged=cluster.journal.acknowledged,
        operations_unknown=cluster.journal.unknown,
        faults={kind: cluster.faults[kind] for kind in run.counted},
        elections=cluster.watch.elections,
        violations=tuple(each for each in failures if each.invariant != "liveness"),
        not_live=tuple(each for each in failures if each.invariant == "liveness"),
        undecided=undecided,
        trace_digest=cluster.trace.digest,
        **options._asdict(),
        **run.report_fields(),
    )


def _violation(cluster: Cluster, invariant: str, detail: str) -> Violation:
    """Return a violation at the cluster's current step."""
    story = tuple(cluster.trace.story(last=60))
    return Violation(cluster.seed, invariant, detail, cluster.clock.steps, cluster.clock.now_ms, story)
