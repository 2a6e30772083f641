"""The scenario "engine-flaws": the files of storage engines get flaws, and their disks fill up."""

import errno
from collections.abc import Iterator
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._base.ids import NodeId
from aegis_replication.errors import InvariantBroken, StorageError
from aegis_replication.simulation._differing_engines.cluster import DifferingCluster, DifferingSubject
from aegis_replication.simulation._differing_engines.engine import DifferingEngine
from aegis_replication.simulation._engines import EngineKind
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.own_disk import OwnDisk
from aegis_replication.simulation.plan import Plan
from aegis_replication.simulation.replication import ReplicationRun
from aegis_replication.simulation.variants import ALTERED_STATE, Variant
from aegis_replication.state_machine._file_health import FileHealth
from aegis_replication.state_machine.base import SessionRows

_FLAW: Final = "its files have a flaw"
_ENTRIES_PER_LOOK: Final = 4  # so that a flaw stays hidden for a while
_COUNTED: Final = ("files_flawed", "files_replaced", "flaw_tolerated", "engine_disk_full")


class FlawedSubject(DifferingSubject):
    """Also knows whose files have a flaw, and whose disks are full. Both outlast a restart."""

    def __init__(self, kind: EngineKind, *, is_damage: bool) -> None:
        super().__init__(kind, is_recorded=False)
        self.is_damage = is_damage  # whether the flaws are damage, or else edits
        # For each node with a flaw: the nodes that have had none since. Only these are sure to have a better state.
        self.flawed: dict[NodeId, set[NodeId]] = {}
        self.full: set[NodeId] = set()
        self.disks: dict[NodeId, OwnDisk] = {}

    def make_engine(self, host: Host) -> DifferingEngine:
        """Return the engine of a new process."""
        engine = _Engine(host, self)
        self.disks[host.node] = engine.disk
        return engine


class _Health(FileHealth):
    """Checks that a flaw is tolerated only for lack of an intact state that the log can bring up to date."""

    def __init__(self, host: Host, subject: FlawedSubject) -> None:
        super().__init__()
        self._host, self._subject = host, subject

    def accept_edit(self) -> None:
        host, raft = self._host, self._host.replica(GROUP).raft
        host.disk.faults["flaw_tolerated"] += 1
        voters = self._subject.flawed.get(host.node, set()).intersection(raft.configuration.voters)
        if self.is_edited:
            del self._subject.flawed[host.node]
        if intact := {each for each in voters if self._subject.disks[each].state.index >= raft.log.base.index}:
            detail = f"{host.node} continues with its files, although {min(intact)} has intact ones"
            raise InvariantBroken("a flaw is tolerated only if no voter is intact", detail)
        super().accept_edit()

    def is_lack_of_room(self, error: BaseException) -> bool:
        return getattr(error, "errno", None) == errno.ENOSPC


class _Engine(DifferingEngine):
    """Finds a flaw at some commits and at each copy, and can't commit on a full disk."""

    def __init__(self, host: Host, subject: FlawedSubject) -> None:
        super().__init__(host, subject.builds)
        self._subject, self._health = subject, _Health(host, subject)

    def attach_to(self, machine: Any, *, is_recorded: bool) -> None:
        super().attach_to(machine, is_recorded=is_recorded)
        machine.health, freeze = self._health, machine.freeze

        def copy() -> Iterator[bytes]:
            """Return the pieces of a snapshot or a backup. Raises StorageError if the files have a flaw."""
            if self._finds_flaw():
                raise StorageError(_FLAW)
            pieces: Iterator[bytes] = freeze()
            return pieces

        machine.freeze = copy

    def _finds_flaw(self) -> bool:
        """Return whether the files have a flaw, and report it if so."""
        if is_flawed := self._host.node in self._subject.flawed:
            (self._health.note_damage if self._subject.is_damage else self._health.note_edit)(_FLAW)
        return is_flawed

    def commit(self, term: int, index: int, rows: SessionRows) -> None:
        loading = self._host.replica(GROUP).commands.status.restoring
        if self._host.node in self._subject.full and not (loading and loading.is_initial_load):  # which ends a process
            raise OSError(errno.ENOSPC, "No space left on device")
        if not index % _ENTRIES_PER_LOOK:
            self._finds_flaw()
        super().commit(term, index, rows)

    def restore_at(self, pieces: Any, term: int, index: int, rows: SessionRows) -> Iterator[None]:  # type: ignore[override]
        yield from super().restore_at(pieces, term, index, rows)
        self._host.disk.faults["files_replaced"] += self._subject.flawed.pop(self._host.node, None) is not None
        self._health.forget()


class _Flaws(Injector):
    """Gives flaws or full disks to one node, to some or to all, again and again."""

    _cluster: DifferingCluster

    def begin(self, subject: FlawedSubject) -> None:
        """Schedule the first fault."""
        self._subject = subject
        self._later(self._random.uniform(200.0, 600.0), self._strike)

    def _strike(self) -> None:
        cluster, random, subject = self._cluster, self._random, self._subject
        leader, count = cluster.current_leader(GROUP), random.randint(1, len(cluster.nodes))
        nodes = {leader} if leader and random.random() < 0.4 else {*random.sample([*cluster.nodes], count)}
        kind = "engine_disk_full" if random.random() < 0.3 else "files_flawed"
        for node in nodes:
            cluster.hosts[node].disk.faults[kind] += 1
        if kind == "engine_disk_full":
            subject.full |= nodes
            cluster.clock.after(random.uniform(20.0, 400.0), subject.full.difference_update, nodes)
        else:
            intact = {*cluster.nodes} - {*subject.flawed}
            subject.flawed = {node: subject.flawed.get(node, intact) - nodes for node in {*subject.flawed, *nodes}}
        self._later(random.uniform(200.0, 1_500.0), self._strike)


def _flaws_plan(plan: Plan, random: Random) -> Plan:
    """Return a plan in which no disk loses what it has flushed, and states are rarely compared."""
    return replace(ALTERED_STATE.adjust(plan, random), compare_every_ms=600.0)


class EngineFlawRun(ReplicationRun):
    """A run in which transactional engines find flaws in their files, and full disks."""

    cluster_type, may_lose_majority = DifferingCluster, False

    def __init__(self, seed: int, options: Options) -> None:
        variant = Variant("engine-flaws", "", "flaws", 0.0, _flaws_plan, self._script, counted=_COUNTED)
        self._flawed_subject = FlawedSubject(EngineKind.of_seed(seed | 1), is_damage=bool(seed & 1))
        super().__init__(seed, options, self._flawed_subject, variant)

    def _script(self, cluster: Cluster) -> None:
        self._flaws = _Flaws(cluster, cluster.clock.random("flaws"))
        self._flaws.begin(self._flawed_subject)

    def _mend_latest_files(self) -> None:
        """Take the damage out of the files that have applied the most, as an operator may. The others must heal."""
        subject, cluster = self._flawed_subject, self.cluster
        node = max(sorted(subject.disks), key=lambda each: subject.disks[each].state.index)
        if subject.flawed.pop(node, None) is not None:
            cluster.crash(node, losing="nothing")

    def heal(self) -> None:
        """End the faults, heal the cluster, and check that no replica keeps a flaw that it has found."""
        self._flaws.stop()
        if self._flawed_subject.is_damage:
            self._mend_latest_files()
        super().heal()
        for host in self.cluster.hosts.values():
            if (healing := host.replica(GROUP).healing) and healing.health.flaw:
                raise InvariantBroken("flawed files are replaced", f"{host.node} keeps them")
