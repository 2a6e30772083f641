"""The settings of a simulated node, and the contract of the checkers that watch it."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, Protocol, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.log import NOTHING, HardState, LogWrite, RecoveredGroup, SnapshotMeta
from aegis_replication.simulation.disk import SimulatedDisk
from aegis_replication.state_machine.base import Machine
from aegis_replication.storage.base import Storage

HostState: TypeAlias = Literal["down", "up", "paused", "refused"]
"""The state of a node's process. `refused` means that the process found damage on its disk and didn't start."""

CHUNK_BYTES: Final = 120
"""The size of a snapshot's chunks. It is so small that each transfer takes several."""

WALL_EPOCH_MS: Final = 1_700_000_000_000
"""What wall clocks show when a run begins, in Unix time."""


def empty_group() -> RecoveredGroup:
    """Return what is recovered of a group from a disk that holds nothing of it."""
    return RecoveredGroup(HardState(), NOTHING, [])


class Watcher(Protocol):
    """What the checkers are told about a node. Each method raises InvariantBroken if a promise is broken."""

    def on_recovered(self, host: Any, recovered: Mapping[GroupId, RecoveredGroup]) -> None:
        """Check what a process has recovered from its disk."""

    def on_effects(self, host: Any, effects: Effects) -> None:
        """Check effects that are about to be carried out."""

    def on_durable(self, host: Any, write: LogWrite) -> None:
        """Note that a write is durable. The engine isn't told yet."""

    def on_snapshot(self, host: Any, group: GroupId, meta: SnapshotMeta) -> None:
        """Note that a snapshot is on the disk as a whole and under its name: the node's own, or one of a leader."""

    def on_dropped(self, host: Any, group: GroupId) -> None:
        """Note that the disk holds nothing of a group any more, which has left the node."""

    def on_turn(self, host: Any) -> None:
        """Check the engine after it has handled the events of a turn, before any effect is carried out."""


@dataclass
class HostSettings:
    """The settings of a host, apart from its place in the cluster."""

    config: RaftConfig
    groups: tuple[GroupId, ...]
    make_machine: Callable[[NodeId, GroupId], Machine]
    open_storage: Callable[[SimulatedDisk, NodeId], Storage]
    limits: ReplicaLimits
    aside: bool  # whether each process starts with background flushes
    clock_error: float  # by which share the host's clock may run too fast or too slow
    lease_ms: int  # the lease time in the first configuration of each group
    wall_skew_ms: float = 0.0  # by which the host's wall clock is wrong

    def first_configuration(self, config: RaftConfig) -> Configuration:
        """Return the configuration with which an initial voter bootstraps."""
        return msgspec.structs.replace(config.configuration(), lease_ms=self.lease_ms)
