"""Does a whole run keep every promise? One seed: trouble, healing, then all must be well; or many seeds.

The functions here print nothing: a command line hands in `on_report` and shows progress as it likes.
"""

import os
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from multiprocessing import get_context
from random import Random

import msgspec
from xxhash import xxh3_128

from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.errors import AegisError, InvalidArgument, InvariantBroken, Unavailable
from aegis_replication.shard.catalog import SHARDS_MAX
from aegis_replication.simulation import (
    altered,
    backpressure,
    backups,
    churn,
    clocks,
    disaster_recovery,
    foreign,
    isolated_leader,
    mounts,
    mutants,
    older_copies,
    own_disk,
    stale_acks,
    transfers,
    upgrades,
)
from aegis_replication.simulation.altered import AlteredState, about_altered_states
from aegis_replication.simulation.backpressure import about_pressure
from aegis_replication.simulation.bank import is_bank
from aegis_replication.simulation.checkers.linearizability import Undecided
from aegis_replication.simulation.clocks import ClockPlan, draw_clock_plan, elsewhere
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.disk import DiskSpeed
from aegis_replication.simulation.faults import Nemesis
from aegis_replication.simulation.foreign import ForeignData, about_foreign_data
from aegis_replication.simulation.isolated_leader import about_solitude
from aegis_replication.simulation.mounts import Mounts, about_mounts
from aegis_replication.simulation.objects.play import OBJECTS_COUNTED, ObjectPlay
from aegis_replication.simulation.older_copies import about_older_copies
from aegis_replication.simulation.own_disk import keeps_its_state
from aegis_replication.simulation.plan import COUNTED as PLANNED
from aegis_replication.simulation.plan import Plan, about_beginnings, draw_plan
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.shards.play import SHARDED_COUNTED, ShardedPlay
from aegis_replication.simulation.shards.transactions import SHARDS, TRANSACTIONS_COUNTED, TransactionPlay
from aegis_replication.simulation.stale_acks import about_echoes
from aegis_replication.simulation.subject import KeyValueSubject, Subject, Workload, find_subject
from aegis_replication.simulation.upgrades import UpgradePlan, Upgrades, draw_upgrade_plan

_PARTS = (
    churn,
    clocks,
    stale_acks,
    mounts,
    backpressure,
    isolated_leader,
    upgrades,
    own_disk,
    disaster_recovery,
    transfers,
    backups,
    foreign,
    older_copies,
    altered,
)
COUNTED: tuple[str, ...] = (*PLANNED, *(kind for part in _PARTS for kind in part.COUNTED))
"""Every kind of fault that a report counts; each must happen in a hundred seeds."""

RECOVERY_MS = 8_000.0
"""Virtual time after healing within which every group must have a leader and all its replicas must have caught up."""

SMALL_APPEND_BYTES = 2_000
"""An append of this size holds few entries of simulated clients, often one."""

SEEDS_PER_TASK = 4

SURROUNDINGS = ({"PYTHONHASHSEED": "1", "TZ": "WEST12"}, {"PYTHONHASHSEED": "2", "TZ": "EAST-14"})
"""The environment variables of the two processes that play a user's own machine.

Local dates always differ between the two, since their time zones are 26 hours apart.
"""


class Violation(msgspec.Struct, frozen=True):
    """A promise that a run broke, and where."""

    seed: int
    invariant: str
    detail: str
    step: int  # of the run's clock: a replay stops there
    at_ms: float
    story: tuple[str, ...]

    def __str__(self) -> str:
        return "\n".join((f"seed {self.seed} at {self.at_ms:.3f} ms: {self.invariant}: {self.detail}", *self.story))


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """What one run came to, or several together."""

    seeds: int
    events: int  # steps taken on virtual time
    simulated_seconds: float
    operations_acknowledged: int
    operations_unknown: int
    faults: dict[str, int]
    elections: int
    violations: tuple[Violation, ...] = ()
    not_live: tuple[Violation, ...] = ()  # healed, and yet without a leader or with replicas left behind
    undecided: int = 0  # histories with too many orders to try
    trace_digest: str = ""
    mutant: str | None = None
    machine: str | None = None
    shards: int = 0  # of each cluster; 0: the clusters weren't sharded
    moves: int = 0  # replicas of shards that were copied to another node
    splits: int = 0  # of shards
    transactions: int | None = None  # over several shards that were committed; None: the runs had no such workload
    crdt: bool = False  # whether the clients used objects instead of keys

    @property
    def is_good(self) -> bool:
        return not (self.violations or self.not_live or self.undecided)

    @property
    def failures(self) -> tuple[Violation, ...]:
        """Violations and runs that didn't come back, by seed."""
        return tuple(sorted((*self.violations, *self.not_live), key=lambda each: each.seed))


def run(
    seed: int,
    *,
    mutant: str | None = None,
    machine: str | None = None,
    shards: int | None = None,
    transactions: bool = False,
    crdt: bool = False,
) -> Report:
    """Play one seed to its end, or to the first broken promise. Equal seeds give equal reports.

    `mutant` names a known mistake that is built in meanwhile; `machine` a class of your own ("package.module:Class")
    that is replicated instead of the key-value machine. With `shards` the cluster has so many shards. With
    `transactions` it has three unless told otherwise, and clients run transactions over them. With `crdt` clients
    use objects instead of keys.
    """
    transactions = transactions or (mutant is not None and mutants.find(mutant).transactions)
    shards = _shard_count(shards, mutant, machine, transactions)
    crdt = _uses_objects(crdt, mutant, machine, shards)
    with mutated(mutant):
        play = make_play(seed, machine, shards, transactions, crdt=crdt)
        violation: Violation | None = None
        undecided = 0
        try:
            play.to_the_end()
        except InvariantBroken as broken:
            violation = violation_of(play.cluster, broken)
        except Undecided:
            undecided = 1
        except AegisError as error:  # named with its seed
            violation = violation_of(play.cluster, InvariantBroken("no error of the simulation's own", repr(error)))
    report = _report(play.cluster, violation, undecided, mutant, machine)
    if crdt:
        faults = {kind: play.cluster.faults[kind] for kind in OBJECTS_COUNTED}
        return msgspec.structs.replace(report, faults=faults, crdt=True)
    if isinstance(play, TransactionPlay):
        faults = report.faults | {kind: play.cluster.faults[kind] for kind in TRANSACTIONS_COUNTED}
        return msgspec.structs.replace(report, faults=faults, transactions=len(play.ledger.committed))
    return report


def _uses_objects(crdt: bool, mutant: str | None, machine: str | None, shards: int | None) -> bool:
    """Return whether a run uses objects: as asked, or as its mutant needs. Raises InvalidArgument."""
    crdt = crdt or (mutant is not None and mutants.find(mutant).crdt)
    if crdt and (shards or machine):
        raise InvalidArgument("runs with objects have no shards, transactions or machine of your own: leave those out")
    return crdt


def _shard_count(shards: int | None, mutant: str | None, machine: str | None, transactions: bool) -> int | None:
    """Return how many shards a run has: as given, or as its mutant needs; None for none. Raises InvalidArgument."""
    if shards is None and mutant is not None:
        shards = mutants.find(mutant).shards or None
    if transactions and shards is None:
        shards = SHARDS
    if transactions and shards == 1:
        raise InvalidArgument("shards = 1: transactions over shards need 2 or more")
    if shards is not None and not 1 <= shards <= SHARDS_MAX:
        raise InvalidArgument(
            f"shards = {shards}: give 1 to {SHARDS_MAX}, or leave it out for a cluster without shards"
        )
    if shards is not None and machine is not None:
        raise InvalidArgument(f"machine {machine!r} can't be sharded, only keys and values can: leave the shards out")
    return shards


def make_play(
    seed: int, machine: str | None, shards: int | None, transactions: bool = False, *, crdt: bool = False
) -> "Play | ShardedPlay | ObjectPlay":
    """Return the run of a seed, ready to be played."""
    if crdt:
        return ObjectPlay(seed)
    if shards and transactions:
        return TransactionPlay(seed, shards)
    return ShardedPlay(seed, shards) if shards else Play(seed, find_subject(machine))


def mutated(name: str | None) -> AbstractContextManager[None]:
    """Within this block the named mistake is built in; none for None."""
    return nullcontext() if name is None else mutants.find(name).applied()


def _rarely_sized(plan: Plan, random: Random) -> Plan:
    """One run in ten is of a size that the others don't have: alone, or with a majority of four."""
    return msgspec.structs.replace(plan, nodes=random.choice((1, 6, 7))) if random.random() < 0.1 else plan


class Play:
    """One seed, played on a cluster of its own."""

    __slots__ = ("altered", "clerk", "clocks", "cluster", "nemesis", "plan", "seed", "upgrades", "workload")

    def __init__(self, seed: int, subject: Subject | None = None) -> None:
        self.seed = seed
        plan = _rarely_sized(draw_plan(Random(f"{seed}/plan")), Random(f"{seed}/size"))
        with_churn = churn.with_churn(plan, Random(f"{seed}/members"))
        special = about_echoes(about_beginnings(plan, Random(f"{seed}/beginnings")), Random(f"{seed}/echoes"))
        special = about_pressure(special, Random(f"{seed}/pressed")) if special is plan else special
        special = about_mounts(special, Random(f"{seed}/mounts")) if special is plan else special
        special = about_solitude(special, Random(f"{seed}/alone for long")) if special is plan else special
        special = about_foreign_data(special, Random(f"{seed}/foreign data")) if special is plan else special
        special = about_older_copies(special, Random(f"{seed}/older copies")) if special is plan else special
        if subject is None or isinstance(subject, KeyValueSubject):
            special = about_altered_states(special, Random(f"{seed}/altered")) if special is plan else special
            keeps_it = not special.is_about_altered_states and keeps_its_state(Random(f"{seed}/own disk"))
            subject = KeyValueSubject(keeps_its_state=keeps_it, is_bank=is_bank(Random(f"{seed}/bank")))
        is_special = with_churn is plan and special is not plan  # it waits for a moment that nothing may disturb
        self.plan: Plan = special if is_special else with_churn
        drawn = draw_clock_plan(Random(f"{seed}/clocks"), self.plan.kinds)
        self.clocks: ClockPlan = ClockPlan() if is_special else drawn
        plan = self.plan
        upgrade_plan: UpgradePlan = draw_upgrade_plan(
            Random(f"{seed}/upgrades"), is_off=plan.is_about_mounts or plan.is_about_altered_states
        )
        of_transfers = transfers.draw_transfer_plan(Random(f"{seed}/transfers"))
        transfer_plan = transfers.TransferPlan() if is_special or self.clocks.is_alone else of_transfers
        groups = tuple(range(1, plan.groups + 1))
        compare_every_ms = altered.compare_every_ms(Random(f"{seed}/comparison"))
        if plan.is_about_altered_states:
            compare_every_ms = 100.0
        self.cluster = Cluster(
            plan.nodes,
            seed=seed,
            config=transfers.quick_to_forget(plan.config(), transfer_plan).replace(
                format_highest=upgrade_plan.format_highest
            ),
            groups=groups,
            weather=plan.weather,
            speed=DiskSpeed(plan.flush_ms),
            flush_aside=plan.flush_aside,
            sessions_max=plan.sessions_max,
            idle_ms=plan.idle_ms,
            segment_bytes=plan.segment_bytes,
            priorities=plan.priorities,
            lease=self.clocks.lease,
            clock_error=self.clocks.clock_error,
            machine=subject,
            compare_every_ms=compare_every_ms,
            limits=ReplicaLimits(frame_bytes=plan.segment_bytes // 4, frame_commands=plan.frame_commands),
        )
        # Most runs, as over TCP; in the others every packet may overtake any.
        self.cluster.network.is_orderly = Random(f"{seed}/order").random() < 0.75
        self.workload: Workload = subject.make_workload(groups, plan.skew, plan.is_uniform)
        self.nemesis = Nemesis(self.cluster, plan, self.clocks, transfer_plan)
        self.upgrades = Upgrades(self.cluster, upgrade_plan, self.cluster.clock.random("upgrades"))
        self.altered: AlteredState | None = None
        if plan.is_about_altered_states:
            self.altered = AlteredState(self.cluster, self.cluster.clock.random("altered state"), compare_every_ms)
        are_backed_up = not is_special and backups.are_taken(plan.groups, Random(f"{seed}/away"))
        self.clerk = backups.Clerk(self.cluster, self.cluster.clock.random("clerk")) if are_backed_up else None
        choose = elsewhere(self.workload.choose, self.clocks.reads_elsewhere)
        for index in range(1, plan.clients + 1):
            self.cluster.add_client(
                index,
                choose,
                pause_ms=plan.pause_ms,
                timeout_ms=2.0 * plan.config().election_timeout_min_ms,
                depth=plan.client_depth,
                without_session=plan.without_session,
                on_result=self.workload.learn,
            )

    def to_the_end(self) -> None:
        """Trouble, healing, judgement. Raises InvariantBroken at the step that breaks a promise."""
        cluster, clients = self.cluster, list(self.cluster.clients.values())
        for client in clients:
            client.begin()
        self.nemesis.begin()
        self.upgrades.begin()
        if self.clerk is not None:
            self.clerk.begin()
        if self.plan.is_about_mounts:
            Mounts(cluster, cluster.clock.random("mounts")).begin()
        if self.altered is not None:
            self.altered.begin()
        if self.plan.is_about_foreign_data:
            ForeignData(cluster, cluster.clock.random("foreign data")).begin()
        cluster.run(self.plan.duration_ms)
        self.nemesis.dismiss()
        cluster.network.is_orderly = True  # healed, a link is a TCP connection again
        if self.clerk is not None:
            self.clerk.end()
        self.upgrades.settle()
        self._repair()
        self._recover_under_load()
        if self.altered is not None:
            self.altered.settle()
        for client in clients:
            client.is_patient = True
        cluster.run(300.0)  # all of them get through again
        for client in clients:
            client.stopped = True
        self._wait_for_answers()
        cluster.recover(within_ms=RECOVERY_MS)
        for ask in self.workload.read_all():
            cluster.ask(ask)
        cluster.check()
        self.upgrades.judge()
        if self.clerk is not None:
            backups.begin_anew(cluster, self.clerk, self.workload, cluster.clock.random("restored"))
        elif disaster_recovery.is_tried(self.plan.groups, Random(f"{self.seed}/last resort")):
            disaster_recovery.lose_majority(cluster, self.workload, cluster.clock.random("survivor"))

    def _repair(self) -> None:
        """A node whose disk was made anew becomes a member again, or another in its place."""
        churn = self.nemesis.churn
        self.cluster.revive()
        try:
            self.cluster.wait_until(lambda: churn.is_settled, "wiped node that is back", within_ms=RECOVERY_MS)
        except Unavailable as error:
            raise InvariantBroken("liveness", f"healed, but {churn.wiped} is still out: {error}") from None

    def _recover_under_load(self) -> None:
        """All are level again while clients go on asking; or, where appends are small, once they ask less.

        Appends that hold one entry each take a follower no further in a second than its leader comes.
        """
        try:
            self.cluster.recover(within_ms=RECOVERY_MS)
        except InvariantBroken:
            if self.plan.config().append_bytes_max > SMALL_APPEND_BYTES:
                raise
            for client in self.cluster.clients.values():
                client.pause_ms = max(client.pause_ms, 200.0)
            self.cluster.recover(within_ms=RECOVERY_MS)

    def _wait_for_answers(self) -> None:
        clients, clerk = self.cluster.clients.values(), self.clerk
        try:
            self.cluster.wait_until(
                lambda: (clerk is None or clerk.is_idle) and not any(client.pending for client in clients),
                "answer",
                within_ms=RECOVERY_MS,
            )
        except Unavailable as error:
            raise InvariantBroken("liveness", f"healed, but clients still wait: {error}") from None


def violation_of(cluster: Cluster, broken: InvariantBroken) -> Violation:
    """Return where and how the run of `cluster` broke a promise."""
    clock = cluster.clock
    story = tuple(cluster.trace.story(last=60))
    return Violation(cluster.seed, broken.invariant, broken.detail, clock.steps, clock.now_ms, story)


def _report(
    cluster: Cluster, violation: Violation | None, undecided: int, mutant: str | None, machine: str | None
) -> Report:
    """Return what the run of `cluster` came to."""
    sharded = cluster if isinstance(cluster, ShardedCluster) else None
    is_dead = violation is not None and violation.invariant == "liveness"
    return Report(
        seeds=1,
        events=cluster.clock.steps,
        simulated_seconds=cluster.clock.now_ms / 1000.0,
        operations_acknowledged=cluster.journal.acknowledged,
        operations_unknown=cluster.journal.unknown,
        faults={kind: cluster.faults[kind] for kind in (SHARDED_COUNTED if sharded else COUNTED)},
        elections=cluster.watch.elections,
        violations=(violation,) if violation is not None and not is_dead else (),
        not_live=(violation,) if violation is not None and is_dead else (),
        undecided=undecided,
        trace_digest=cluster.trace.digest if machine is None else _digest_with_states(cluster),
        mutant=mutant,
        machine=machine,
        shards=sharded.sharding.shard_count if sharded else 0,
        moves=sharded.catalog.moves if sharded else 0,
        splits=sharded.catalog.splits if sharded else 0,
    )


def _digest_with_states(cluster: Cluster) -> str:
    """Return a digest of the trace and of the states of a user's own machine, which the trace doesn't show."""
    digest = xxh3_128(cluster.trace.digest.encode())
    for group, checker in sorted(cluster.watch.machines.items()):
        digest.update(f"{group} {sorted(checker.digests.items())}".encode())
    return digest.hexdigest()


# --- many seeds -----------------------------------------------------------------------------------------------------


def run_many(
    seeds: Iterable[int],
    *,
    mutant: str | None = None,
    machine: str | None = None,
    shards: int | None = None,
    transactions: bool = False,
    crdt: bool = False,
    workers: int = 2,
    stop_at_first: bool = False,
    on_report: Callable[[int, Report], None] | None = None,
) -> Report:
    """Play many seeds in `workers` processes (1: in this one); the sum of their reports.

    `on_report` is called with each seed and its report, in the order in which they finish. With `stop_at_first` the
    seeds behind the first broken promise are left out. With a `machine` of your own every seed is played a second time
    in a process with other hashes and another time zone: what depends on these may differ between your nodes. Raises
    AegisError when a worker is killed.
    """
    wanted = list(seeds)
    if not wanted:
        raise InvalidArgument("no seeds to run: give at least one")
    shards = _shard_count(shards, mutant, machine, transactions)
    crdt = _uses_objects(crdt, mutant, machine, shards)
    play = partial(run, mutant=mutant, machine=machine, shards=shards, transactions=transactions, crdt=crdt)
    find_subject(machine)
    found: dict[int, Report] = {}
    # Closed at once when it is interrupted: its processes would play on to the last seed.
    with closing(_reports(wanted, play, workers, SURROUNDINGS[0] if machine else None)) as reports:
        for seed, report in reports:
            found[seed] = report
            if on_report is not None:
                on_report(seed, report)
            if stop_at_first and not report.is_good:
                break
    if machine is not None and all(report.is_good for report in found.values()):
        with closing(_reports(sorted(found), play, workers, SURROUNDINGS[1])) as reports:
            for seed, again in reports:
                found[seed] = _compared(seed, found[seed], again)
                if on_report is not None and not found[seed].is_good:
                    on_report(seed, found[seed])
    return combine(found)


def _compared(seed: int, first: Report, second: Report) -> Report:
    """Return the first report, with a violation if the second run, in other surroundings, did something else."""
    if first.trace_digest == second.trace_digest:
        return first
    detail = (
        f"two processes come to different results: a result or the state of {first.machine} depends on the order of a "
        "set or on hash() (use sorted()), on the machine's time zone (use UTC), or on something else that differs "
        "between processes, such as os.getpid()"
    )
    violation = Violation(seed, "equal in every process", detail, first.events, first.simulated_seconds * 1000.0, ())
    return msgspec.structs.replace(first, violations=(violation,))


def _reports(
    seeds: list[int], play: Callable[[int], Report], workers: int, surroundings: dict[str, str] | None
) -> Generator[tuple[int, Report]]:
    if surroundings is None and (workers <= 1 or len(seeds) <= SEEDS_PER_TASK):
        for seed in seeds:
            yield seed, play(seed)
        return
    tasks = [seeds[first : first + SEEDS_PER_TASK] for first in range(0, len(seeds), SEEDS_PER_TASK)]
    with ProcessPoolExecutor(max(1, min(workers, len(tasks))), get_context("spawn")) as pool:
        with _environment(surroundings or {}):  # processes start as work is submitted
            playing = {pool.submit(_run_packed, task, play): task for task in tasks}
        try:
            for done in as_completed(playing):
                for seed, packed in zip(playing[done], done.result(), strict=True):
                    yield seed, msgspec.msgpack.decode(packed, type=Report)
        except BrokenProcessPool:
            raise AegisError(
                "a worker process was killed while it played seeds (out of memory?): try again, with fewer workers"
            ) from None
        finally:
            for future in playing:  # a pool that is gone before its thread wakes up forgets to
                future.cancel()


@contextmanager
def _environment(variables: dict[str, str]) -> Iterator[None]:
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


def _run_packed(seeds: list[int], play: Callable[[int], Report]) -> list[bytes]:
    return [msgspec.msgpack.encode(play(seed)) for seed in seeds]


def combine(reports: dict[int, Report]) -> Report:
    """The sum of reports by seed; its digest covers theirs in the order of seeds."""
    ordered = [reports[seed] for seed in sorted(reports)]
    faults: Counter[str] = Counter()
    digest = xxh3_128()
    for seed in sorted(reports):
        faults.update(reports[seed].faults)
        digest.update(f"{seed} {reports[seed].trace_digest}\n".encode())
    return Report(
        seeds=len(ordered),
        events=sum(each.events for each in ordered),
        simulated_seconds=sum(each.simulated_seconds for each in ordered),
        operations_acknowledged=sum(each.operations_acknowledged for each in ordered),
        operations_unknown=sum(each.operations_unknown for each in ordered),
        faults=dict(faults),
        elections=sum(each.elections for each in ordered),
        violations=tuple(violation for each in ordered for violation in each.violations),
        not_live=tuple(violation for each in ordered for violation in each.not_live),
        undecided=sum(each.undecided for each in ordered),
        trace_digest=digest.hexdigest(),
        mutant=ordered[0].mutant,
        machine=ordered[0].machine,
        crdt=ordered[0].crdt,
        shards=ordered[0].shards,
        moves=sum(each.moves for each in ordered),
        splits=sum(each.splits for each in ordered),
        transactions=None if ordered[0].transactions is None else sum(each.transactions or 0 for each in ordered),
    )
