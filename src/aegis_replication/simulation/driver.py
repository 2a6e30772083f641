"""The driver of a simulated run: the phases that every scenario implements, and the report of the result."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, NamedTuple

from xxhash import xxh3_128

from aegis_replication.errors import AegisError, InvariantBroken
from aegis_replication.simulation.checkers.linearizability import Undecided
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.report import Report, Violation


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
        trace_digest=cluster.trace.digest if options.machine is None else _digest_with_states(cluster),
        **options._asdict(),
        **run.report_fields(),
    )


def _violation(cluster: Cluster, invariant: str, detail: str) -> Violation:
    """Return a violation at the cluster's current step."""
    story = tuple(cluster.trace.story(last=60))
    return Violation(cluster.seed, invariant, detail, cluster.clock.steps, cluster.clock.now_ms, story)


def _digest_with_states(cluster: Cluster) -> str:
    """Return a digest of the trace and of the states of a user's own machine, which the trace doesn't show."""
    digest = xxh3_128(cluster.trace.digest.encode())
    for group, checker in sorted(cluster.watch.machines.items()):
        digest.update(f"{group} {sorted(checker.digests.items())}".encode())
    return digest.hexdigest()
