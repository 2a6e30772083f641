"""The scenarios "engine" and "engine-shards": the usual faults, with machines that run as tasks."""

from random import Random
from typing import Any, Final, NamedTuple, Self, cast

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.peer_info import IS_THREADED
from aegis_replication.log import EntryId
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.checkers.transactions import TransactionLedger
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.own_disk import KeyValueInDataDirectory, KeyValueOnDisk
from aegis_replication.simulation.replication import ReplicationRun
from aegis_replication.simulation.shards.own_machines import OwnShardCluster, OwnShardRun, OwnShardSubject
from aegis_replication.simulation.subject import KeyValueSubject
from aegis_replication.state_machine._threaded import ThreadedMachine
from aegis_replication.state_machine.base import DurableCommandMachine, Machine
from aegis_replication.state_machine.commands import Batch, CompareAndSet, Delete, DeleteRange, Increment, Put, Take
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine

WORKLOAD_COMMANDS: Final = (Batch, CompareAndSet, Delete, DeleteRange, Increment, Put, Take)
"""The commands that simulated clients send. Each further type that an own machine handles slows every start."""


class _PlainMachine(ThreadedMachine):
    """A machine whose files each start discards."""

    def open(self) -> EntryId:
        cast(KeyValueOnDisk, self.own).disk.clear()
        return super().open()


class EngineKind(NamedTuple):
    """The properties of a storage engine that change how a replica drives it."""

    is_transactional: bool
    readers: int

    @classmethod
    def of_seed(cls, seed: int) -> Self:
        """Return the kind of a run. Any four consecutive seeds have all kinds."""
        return cls(is_transactional=bool(seed & 1), readers=seed & 2)

    def wrap(self, own: DurableCommandMachine, sessions_max: int, idle_ms: int) -> ThreadedMachine:
        """Return a threaded machine of this kind, whose state is `own`."""
        machine_type = ThreadedMachine if self.is_transactional else _PlainMachine
        machine = machine_type(own, readers=self.readers, sessions_max=sessions_max, idle_ms=idle_ms)
        machine.measure_files = (lambda: 0) if self.is_transactional else None
        return machine


def _draw_options(seed: int, config: RaftConfig, **options: Any) -> dict[str, Any]:
    """Return the arguments of a cluster, often with comparisons, or a backlog limit that one slow task reaches."""
    random = Random(f"{seed}/engine")
    if random.random() < 0.5:
        config = config.replace(max_unapplied_bytes=1024)
    if random.random() < 0.5:
        options["compare_every_ms"] = random.choice((40.0, 150.0))
    return options | {"seed": seed, "config": config}


class EngineSubject(KeyValueSubject):
    """The key-value machine as a storage engine."""

    def __init__(self, kind: EngineKind) -> None:
        super().__init__()
        self._kind = kind

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        """Return a machine that has no files yet."""
        return self._kind.wrap(KeyValueInDataDirectory(), sessions_max, idle_ms)


class EngineCluster(Cluster):
    """A Cluster for an EngineSubject, whose nodes announce that they have a storage engine."""

    _extra_features = IS_THREADED


class _DrawnEngineCluster(EngineCluster):
    def __init__(self, nodes: int, **options: Any) -> None:
        super().__init__(nodes, **_draw_options(**options))


class EngineRun(ReplicationRun):
    """A ReplicationRun whose machines run as tasks."""

    cluster_type = _DrawnEngineCluster

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options, EngineSubject(EngineKind.of_seed(seed)))


class EngineShardSubject(OwnShardSubject):
    """The fallible machine of a shard as a storage engine."""

    def __init__(self, kind: EngineKind) -> None:
        super().__init__(TransactionLedger())
        self._kind = kind

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        """Return a machine that has no files yet."""
        on_loop = cast(DurableSessionMachine, super().make_machine(sessions_max, idle_ms))
        return self._kind.wrap(on_loop.own, sessions_max, idle_ms)


class _EngineShardCluster(OwnShardCluster):
    _extra_features = IS_THREADED

    def __init__(self, nodes: int, sharding: Sharding, **options: Any) -> None:
        subject = EngineShardSubject(EngineKind.of_seed(options["seed"]))
        super().__init__(nodes, sharding, subject, **_draw_options(**options))


class EngineShardRun(OwnShardRun):
    """An OwnShardRun whose machines run as tasks."""

    cluster_type = _EngineShardCluster
