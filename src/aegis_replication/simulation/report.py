"""The results of simulated runs."""

from collections import Counter

import msgspec
from xxhash import xxh3_128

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
