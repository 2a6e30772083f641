"""The checks of a cluster that gains shards. The first shard continues the log and the model of the only group."""

from collections.abc import Callable, Mapping
from typing import Any

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP, FIRST_SHARD, GroupId, NodeId
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.consensus.quorum import is_supported
from aegis_replication._core.replica.events import PeerDisconnected
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import NOTHING, RecoveredGroup, SnapshotMeta
from aegis_replication.simulation.checkers.invariants import InvariantChecker
from aegis_replication.simulation.checkers.machines import CheckedMachine
from aegis_replication.simulation.shards.invariants import ShardInvariantChecker
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.sessions import SessionMachine


class ConversionChecker(ShardInvariantChecker):
    """The checkers of a run that begins without shards."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._add_group(DATA_GROUP, self._make_model())
        self.machines[DATA_GROUP] = self.machines[FIRST_SHARD]
        self.agreement[FIRST_SHARD].committed = self.agreement[DATA_GROUP].committed
        self.last_entry, self._last_members = NOTHING, Configuration()  # of the only group, once that is committed
        self.on_converting: Callable[[Any], None] = lambda host: None  # in each turn with that entry, for faults
        self._first_snapshots: dict[GroupId, SnapshotMeta] = {}
        self._emptied: set[NodeId] = set()  # nodes that gave up an intact copy of it without saving the first shard

    def make_machine(self, node: NodeId, group: GroupId) -> Machine:
        """Return the machine of a replica."""
        if group != DATA_GROUP:
            return super().make_machine(node, group)
        model = self.machines[group].model
        machine = SessionMachine(KeyValueMachine(), sessions_max=model.sessions_max, idle_ms=model.idle_ms)
        return CheckedMachine(machine, node, self.machines[group])

    def on_recovered(self, host: Any, recovered: Mapping[GroupId, RecoveredGroup]) -> None:
        """Check what a process has found. An unsharded one has undone its conversion."""
        if host.storage.identity.is_sharded:
            self._freeing_replicas.add((host.node, DATA_GROUP))
            if not host.is_sharded and (first := recovered[CATALOG_GROUP].snapshot):  # saved just before a crash
                self.durability.model_of(host.node, CATALOG_GROUP).publish_snapshot(first.id)
        else:
            self.durability.models.pop((host.node, FIRST_SHARD), None)
            self._freed_replicas.discard((host.node, DATA_GROUP))  # on a wiped disk
        super().on_recovered(host, recovered)

    def on_turn(self, host: Any) -> None:
        """Check that no command follows the group's last entry, and that the first shard starts from its state."""
        if host.is_sharded:
            super().on_turn(host)
            first = host.engine.replicas.get(FIRST_SHARD)
            if first and first.applied == self.last_entry.index and not host.disk.is_damaged:
                self.machines[FIRST_SHARD].compare(host.node, first.applied, first.machine.digest())
            return
        InvariantChecker.on_turn(self, host)
        log, members = host.engine.home.raft.log, host.engine.home.raft.configuration
        if not (last := members.sharded_at):
            return
        if any(entry.payload for entry in log.slice(max(last.index + 1, log.first), log.last_index + 1)):
            raise InvariantBroken("nothing follows the last entry", f"{host.node} has {log.last} after {last}")
        if log.committed >= last.index and self.last_entry == NOTHING:
            self.last_entry, self._last_members = last, members
            for group in (CATALOG_GROUP, FIRST_SHARD):
                self.agreement[group].committed = self.agreement[DATA_GROUP].committed[: last.index]
        self.on_converting(host)

    def on_snapshot(self, host: Any, group: GroupId, meta: SnapshotMeta) -> None:
        """Check that first snapshots are equal, and that the acknowledged writes stay on a majority of disks."""
        super().on_snapshot(host, group, meta)
        if host.is_sharded or group == DATA_GROUP:
            return
        last, node = self.last_entry, host.node
        if last == NOTHING or (meta.index > 1 and self._first_snapshots.setdefault(group, meta) != meta):
            raise InvariantBroken("first snapshots agree", f"{node} saves {meta} of group {group}; committed: {last}")
        is_damaged = host.disk.is_damaged or host.engine.home.raft.repair.is_needed
        is_held, is_saved = (self.durability.model_of(node, each).holds(last) for each in (DATA_GROUP, FIRST_SHARD))
        if is_held and not is_saved and not is_damaged:
            self._emptied.add(node)
        holders = set(self.durability.holders(DATA_GROUP, last)) - self._emptied
        if not is_supported(self._last_members.voters, (), holders):
            raise InvariantBroken("committed is durable on a majority", f"only {sorted(holders)} keep entry {last}")

    def on_converted(self, host: Any) -> None:
        """Note that a running node has replaced its engine, which ends its connections."""
        host.trace.note(host.node, "is sharded")
        host.disk.faults["converted" if host.engine.home.raft.log.last == self.last_entry else "converted_empty"] += 1
        for other in self.hosts.values():
            if other is not host:
                other.queue_peer_event(PeerDisconnected(host.node))

    def check_final_state(self, *arguments: Any) -> None:
        """Check the catalog and the shards. No member has the former group any more."""
        self.groups = tuple(group for group in self.groups if group != DATA_GROUP)
        super().check_final_state(*arguments)
