"""A simulated cluster of DifferingEngines."""

from typing import Any, cast

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.messages import NO_TERM, InstallSnapshot
from aegis_replication._core.replica.effects import Effects
from aegis_replication.simulation._differing_engines.engine import Builds, DifferingEngine, WithdrawingModel
from aegis_replication.simulation._engines import EngineCluster, EngineKind
from aegis_replication.simulation.checkers.invariants import InvariantChecker
from aegis_replication.simulation.checkers.machines import CheckedDurableMachine
from aegis_replication.simulation.checkers.model import SessionModel
from aegis_replication.simulation.disk import Losing
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.subject import KeyValueSubject
from aegis_replication.state_machine.base import DurableCommandMachine, Machine
from aegis_replication.state_machine.own import OwnMachine


class DifferingSubject(KeyValueSubject):
    """The model of a cluster's engines, and what they share. The checker makes them, because they need their host."""

    def __init__(self, kind: EngineKind, *, is_recorded: bool) -> None:
        super().__init__()
        self.kind, self.is_recorded, self.builds = kind, is_recorded, Builds()

    def make_model(self, sessions_max: int, idle_ms: int) -> SessionModel:
        """Return a model that knows which entries are withdrawn."""
        model = WithdrawingModel(sessions_max, idle_ms)
        model.builds = self.builds
        return model

    def make_engine(self, host: Host) -> DifferingEngine:
        """Return the engine of a new process."""
        return DifferingEngine(host, self.builds)


class _Checker(InvariantChecker):
    """Also records the build of each leader, and counts the states that are lent."""

    subject: DifferingSubject

    def make_machine(self, node: NodeId, group: GroupId) -> Machine:
        checker, engine = self.machines[group], self.subject.make_engine(self.hosts[node])
        own = cast(DurableCommandMachine, OwnMachine(engine))
        machine = self.subject.kind.wrap(own, checker.model.sessions_max, checker.model.idle_ms)
        engine.attach_to(machine, is_recorded=self.subject.is_recorded)
        return CheckedDurableMachine(machine, node, checker)

    def on_effects(self, host: Host, effects: Effects) -> None:
        super().on_effects(host, effects)
        builds = self.subject.builds
        for change in effects.changes:
            if change.role == "leader":
                builds.of_terms[change.term] = builds.of_nodes.get(host.node, 0)
        for _, _, sent in effects.messages:
            host.disk.faults["state_lent"] += type(sent) is InstallSnapshot and sent.term == NO_TERM and not sent.offset


class _Host(Host):
    """A machine that boots anew after a power cut."""

    awaits_tasks = False  # that would change the runs of the few seeds that find the rarest mutants

    boot_notes: dict[NodeId, int]

    def _end_process(self, losing: Losing) -> None:
        super()._end_process(losing)
        if losing != "nothing":
            self.boot_notes.pop(self.node, None)


class DifferingCluster(EngineCluster):
    """A Cluster for a DifferingSubject."""

    _watch_type, _host_type = _Checker, _Host

    def __init__(self, nodes: int, *, machine: DifferingSubject, **options: Any) -> None:
        self.subject = machine
        super().__init__(nodes, machine=machine, **options)

    def start(self, node: NodeId) -> None:
        """Start a node on its disk."""
        cast(_Checker, self.watch).subject = self.subject
        cast(_Host, self.hosts[node]).boot_notes = self.subject.builds.boot_notes
        super().start(node)
