"""All checkers of a sharded cluster: those of each group, over replicas that come and go, and that of the catalog."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, TypeAlias

from msgspec.structs import replace

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP, GroupId, NodeId
from aegis_replication._core.keys.shards.merge_machine import Freeze, Stage, TakeOver
from aegis_replication._core.replica.effects import Effects, SaveSnapshot
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.catalog_machine import catalog_machine, catalog_of
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import Entry, RecoveredGroup
from aegis_replication.shard.catalog import FIRST_ENTRY, Catalog
from aegis_replication.shard.planning import crowding
from aegis_replication.simulation.checkers.catalog import CatalogChecker
from aegis_replication.simulation.checkers.invariants import InvariantChecker
from aegis_replication.simulation.checkers.transactions import ShardModel
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.shards.host import ShardedHost
from aegis_replication.simulation.workload import Client, Journal, Pending
from aegis_replication.state_machine.base import Machine

_MergeStep: TypeAlias = Literal["freezing", "staging", "taking over"]
ShardChangeStep: TypeAlias = Literal["revising", "steering", "freeing", "splitting"] | _MergeStep
"""A leader logs a revision, a shard's configuration or a step of a merge, or a node frees or splits a shard."""

_MERGE_STEPS: Final[dict[type, ShardChangeStep]] = {Freeze: "freezing", Stage: "staging", TakeOver: "taking over"}


class ShardInvariantChecker(InvariantChecker):
    """The checkers of one sharded run. Each of its methods raises InvariantBroken when a promise was broken."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.catalog = CatalogChecker()
        self.on_step: Callable[[Host, ShardChangeStep], None] = lambda host, step: None  # for faults at a step
        # Replicas by node and shard: those in use, those that are being freed, and those of which nothing is left.
        self._open_replicas: set[tuple[NodeId, GroupId]] = set()
        self._freeing_replicas: set[tuple[NodeId, GroupId]] = set()
        self._freed_replicas: set[tuple[NodeId, GroupId]] = set()

    def make_machine(self, node: NodeId, group: GroupId) -> Machine:
        """Return the machine of a replica. That of the catalog is checked by its revisions, not by a model."""
        return catalog_machine() if group == CATALOG_GROUP else super().make_machine(node, group)

    def _check_recovered(self, host: Host, group: GroupId, found: RecoveredGroup | None) -> None:
        """Check what a process has found of one group. Of a shard that it was freeing, any part may be left."""
        if (host.node, group) in self._freeing_replicas:
            if found is None:
                self.on_dropped(host, group)
        elif (host.node, group) in self._freed_replicas and found is not None:
            raise InvariantBroken("what is freed is gone", f"{host.node} finds shard {group} on its disk again")
        else:
            super()._check_recovered(host, group, found)

    def on_turn(self, host: Host) -> None:
        """Check the replicas that had something to do, and the node's catalog."""
        assert isinstance(host, ShardedHost), f"{host.node} has no shards"
        for group, replica in host.groups.touched_replicas.items():
            self.catalog.on_replica(replica.raft)
            if group == CATALOG_GROUP:
                before = self.catalog.newest
                self.catalog.on_applied(host.node, catalog_of(replica.machine))
                if before is not self.catalog.newest:
                    _check_changes_for_load(before, self.catalog.newest, host.disk.faults)
                    self._check_new_and_merged_shards()
                self.catalog.on_catalog_in_use(host.node, host.incarnation, host.groups.catalog.revision)
            elif (host.node, group) not in self._open_replicas:
                self._on_opened(host, group)
            self._note_takeover(replica)
        super().on_turn(host)

    def _note_takeover(self, replica: Replica) -> None:
        """Let a shard's stamps jump to the donor's time if its leader has just logged a takeover."""
        donor, log, index = getattr(replica, "partner", None), replica.raft.log, replica.commands.held_until
        is_pending = max(replica.applied, log.base.index) < index <= log.last_index
        if donor is not None and is_pending and self._step_of(log.get(index), replica) == "taking over":
            self.stamps[replica.group].donor_ms = donor.raft.log.last_stamp >> 16

    def _check_new_and_merged_shards(self) -> None:
        """Check that some shard's log has split off each new shard, or taken over a dropped one. Add new checkers."""
        placements = self.catalog.newest.placements
        for shard in sorted(placements.keys() - self.machines.keys()):
            parent, start = self.machines[placements[shard].parent].model, placements[shard].shard.start
            if not isinstance(parent, ShardModel) or start not in parent.split_off:
                raise InvariantBroken("each key has one shard", f"no shard has split at {start!r}, as the catalog says")
            parent.split_off[start].id = shard
            self._add_group(shard, parent.split_off.pop(start))
            self.agreement[shard].committed.append((FIRST_ENTRY, 0))
        if lost := [shard for shard in self.catalog.merged if not self.model(shard).heir]:
            raise InvariantBroken("each key has one shard", f"the catalog drops {lost}, which no shard has taken over")

    def model(self, shard: GroupId) -> ShardModel:
        """Return the model of a shard."""
        model = self.machines[shard].model
        assert isinstance(model, ShardModel), f"shard {shard} has a {type(model).__name__}"
        return model

    def on_answer(self, client: Client, pending: Pending, result: Any) -> None:
        """Check a client's result against the log of its shard, or of the heir that has refused the command."""
        shard, command = pending.asked.group, pending.session and (pending.session.name, pending.sequence)
        while command and command not in (model := self.model(shard)).answers and model.heir:
            shard = model.heir
        if command and shard != pending.asked.group:
            self.machines[shard].on_acknowledged(*command, result, len(self.agreement[shard].committed))
        else:
            super().on_answer(client, pending, result)

    def check_final_state(self, hosts: Sequence[Host], journal: Journal) -> None:
        """Check the final states and the history, and that no shard is left frozen."""
        if frozen := [shard for shard in self.catalog.newest.placements if self.model(shard).is_frozen]:
            raise InvariantBroken("liveness", f"shards {frozen} stay frozen")
        super().check_final_state(hosts, journal)

    def _on_opened(self, host: Host, shard: GroupId) -> None:
        """Check that a node may have a new replica of `shard`."""
        place = (host.node, shard)
        if place in self._freeing_replicas:
            raise InvariantBroken("what is freed is gone", f"{host.node} opens shard {shard}, which it has half freed")
        self.catalog.on_shard_opened(host.node, host.incarnation, shard)
        self.agreement[shard].on_restarted(host.node)
        host.disk.faults["replica_returned"] += place in self._freed_replicas
        self._freed_replicas.discard(place)
        self._open_replicas.add(place)

    def on_effects(self, host: Host, effects: Effects) -> None:
        """Check effects that are about to be carried out, and tell of the steps of moves among them."""
        if any(isinstance(each, SaveSnapshot) and each.meta.id == FIRST_ENTRY for each in effects.snapshot_requests):
            self.on_step(host, "splitting")
        if effects.writes or effects.changes:
            for write in effects.writes:
                if write.is_gone:
                    self._on_freeing(host, write.group)
                elif write.group == CATALOG_GROUP and host.leads and any(each.payload for each in write.entries):
                    self.on_step(host, "revising")
                elif write.entries and (step := self._step_of(write.entries[-1], host.replica(write.group))):
                    self.on_step(host, step)
            for changed in effects.configurations:
                self._check_format(changed.group, changed.configuration.format)
                if changed.configuration.placement > 1 and host.replica(changed.group).raft.is_leader:
                    self.on_step(host, "steering")
            writes = [write for write in effects.writes if not write.is_gone]
            managers = self.agreement[CATALOG_GROUP].leaders  # their log lines, such as "n2 is lost", change no role
            changes = [
                each for each in effects.changes if each.group != CATALOG_GROUP or managers.get(each.term) != host.node
            ]
            effects = replace(effects, writes=writes, changes=changes)
        super().on_effects(host, effects)

    def _check_format(self, group: GroupId, entry_format: int) -> None:
        """Check that a group writes an entry format that all nodes of the cluster support."""
        if older := [node for node in self.catalog.newest.nodes if self._format_highest(node) < entry_format]:
            raise InvariantBroken(
                "a format is written when all nodes know it", f"group {group} writes {entry_format}, unknown to {older}"
            )

    def _step_of(self, entry: Entry, replica: Replica) -> ShardChangeStep | None:
        """Return the step of a merge or split that `replica` has just proposed in `entry`, if any."""
        is_merging = entry.count == 1 and replica.raft.is_leader and getattr(replica, "partner", None) is not None
        if is_merging and (step := _MERGE_STEPS.get(type(self.model(replica.group).decode(entry.payload)[0][3]))):
            return step
        return "splitting" if entry.count and entry.index == replica.commands.held_until else None

    def _on_freeing(self, host: Host, shard: GroupId) -> None:
        """Check that a node may free `shard`."""
        if shard != DATA_GROUP:
            self.catalog.on_shard_freed(host.node, shard)
        self._open_replicas.discard((host.node, shard))
        self._freeing_replicas.add((host.node, shard))
        self.on_step(host, "freeing")

    def on_dropped(self, host: Host, group: GroupId) -> None:
        """Note that the disk holds nothing of a shard any more."""
        super().on_dropped(host, group)
        self._freed_replicas.add((host.node, group))
        host.disk.faults["replica_freed"] += 1

    def _forget_replica(self, node: NodeId, group: GroupId) -> None:
        """Note that the next replica of `group` on `node` is a new one."""
        super()._forget_replica(node, group)
        self._open_replicas.discard((node, group))
        self._freeing_replicas.discard((node, group))

    def shards_on_disk(self, node: NodeId) -> set[GroupId]:
        """Return the shards that `node` has opened and not freed to the end."""
        return {shard for holder, shard in self._open_replicas | self._freeing_replicas if holder == node}


def _check_changes_for_load(before: Catalog, after: Catalog, counts: Counter[str]) -> None:
    """Count a revision's splits and moves for load, and check that no move for load or size crowds a host or zone."""
    sites = {node: row.site for node, row in after.nodes.items()}
    for shard in before.placements.keys() & after.placements.keys():
        old, new, why = before.placements[shard].shard, after.placements[shard].shard, after.placements[shard].why
        counts["split_for_load"] += new.generation != old.generation and why.endswith("requests per second")
        if new.voters != old.voters and ("is busier" in why or "holds more data" in why):
            counts["leader_balanced" if set(new.voters) == set(old.voters) else "replica_balanced"] += 1
            if crowding(new.voters, sites) > crowding(old.voters, sites):
                raise InvariantBroken("balancing crowds no host or zone", f"{old} moves to {new.voters} in {sites}")
