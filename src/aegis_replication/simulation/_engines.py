"""The scenarios "engine" and "engine-shards": the usual faults, with machines that run as tasks."""

from typing import cast

from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.own_disk import KeyValueInDataDirectory
from aegis_replication.simulation.replication import ReplicationRun
from aegis_replication.simulation.shards.own_machines import OwnShardCluster, OwnShardRun, OwnShardSubject
from aegis_replication.simulation.subject import KeyValueSubject
from aegis_replication.state_machine._threaded import ThreadedMachine
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine


class _PlainEngine(KeyValueInDataDirectory):
    """A machine that every start finds empty."""

    def open(self) -> tuple[int, int]:
        return 0, 0

    def sessions(self) -> list[tuple[bytes, bytes]]:
        return []


class _EngineSubject(KeyValueSubject):
    def __init__(self, *, is_transactional: bool, readers: int) -> None:
        super().__init__()
        self._is_transactional, self._readers = is_transactional, readers

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        own = KeyValueInDataDirectory() if self._is_transactional else _PlainEngine()
        machine = ThreadedMachine(own, readers=self._readers, sessions_max=sessions_max, idle_ms=idle_ms)
        machine.measure_files = (lambda: 0) if self._is_transactional else None
        return machine


def make_engine_run(seed: int, options: Options) -> ReplicationRun:
    """Return an unsharded run. Seeds take turns in having metadata and readers."""
    return ReplicationRun(seed, options, _EngineSubject(is_transactional=bool(seed & 1), readers=seed & 2))


class _EngineShardSubject(OwnShardSubject):
    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        on_loop = cast(DurableSessionMachine, super().make_machine(sessions_max, idle_ms))
        machine = ThreadedMachine(on_loop.own, readers=2, sessions_max=sessions_max, idle_ms=idle_ms)
        machine.measure_files = on_loop.measure_files
        return machine


class _EngineShardCluster(OwnShardCluster):
    _subject_type = _EngineShardSubject


class EngineShardRun(OwnShardRun):
    """An OwnShardRun whose machines run as tasks."""

    cluster_type = _EngineShardCluster
