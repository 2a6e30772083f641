"""Backups taken during faults, and the restore of the newest one into a new cluster at the end of a run."""

from abc import ABC, abstractmethod
from random import Random
from typing import Final

import msgspec

from aegis_replication import __version__
from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.protocol import wire
from aegis_replication._server.offline import restoring
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import EntryId, HardState
from aegis_replication.shard.backups import BackupRequest, Chunk, Freeze, Part, Read, Release
from aegis_replication.simulation.checkers.model import KeyValueModel
from aegis_replication.simulation.clock import WALL_EPOCH_MS
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.disk import ROOT, SimulatedDisk
from aegis_replication.simulation.faults.disaster_recovery import (
    check_next_version,
    highest_version,
    start_with_power_cuts,
)
from aegis_replication.simulation.operator import OperatorRequest, RawRequest, Task
from aegis_replication.simulation.subject import Workload
from aegis_replication.state_machine import commands
from aegis_replication.storage.backup_file import BackupHead, BackupWriter
from aegis_replication.storage.output_file import Draft

FAULT_COUNTERS: Final = ("backup_taken", "backup_restored", "backup_abandoned")

_BACKUP_PATH: Final = f"{ROOT}/cluster.backup"
BACKUP_GAP_MS_MAX: Final = 300.0  # at most, between two backups
_ABANDONED_SHARE: Final = 0.1


class BackupClient(ABC):
    """Takes backups repeatedly, and keeps the newest on its own disk."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random
        self._operator = cluster.add_operator()
        self.disk = SimulatedDisk(random)
        self._draft: Draft | None = None
        self._backup_writer: BackupWriter
        self._backup_header: BackupHead | None = None  # of the backup in progress
        self._offset = 0
        self._since = 0  # the highest index acknowledged before the backup was requested
        self._is_stopped = False
        # The last entry of the newest complete backup.
        self.newest: EntryId | None = None

    def begin(self) -> None:
        """Schedule the first backup."""
        self._cluster.clock.after(BACKUP_GAP_MS_MAX * self._random.random(), self._plan_next_backup)

    def end(self) -> None:
        """Start no further backups."""
        self._is_stopped = True

    @property
    def is_idle(self) -> bool:
        """Whether `end` was called and no backup is in progress."""
        return self._is_stopped and self._operator.is_idle

    def _plan_next_backup(self) -> None:
        """Request a backup from the leader. Sometimes isolate the leader first, until it may have been replaced."""
        cluster, random = self._cluster, self._random
        leading = [host for host in cluster.hosts.values() if host.is_up and host.leads]
        if self._is_stopped or not leading or random.random() < 0.5:
            self._start_backup(None)
            return
        lonely = random.choice(leading)
        cluster.isolate(lonely.node)
        timeout_ms = lonely.settings.config.election_timeout_max_ms
        cluster.clock.after(timeout_ms * random.uniform(0.7, 2.0), self._start_backup, lonely.node)
        cluster.clock.after(timeout_ms * 3.0, cluster.network.heal)

    def _start_backup(self, asked: NodeId | None) -> None:
        if not self._is_stopped:
            self._since = self._cluster.watch.machines[GROUP].acknowledged
            self._operator.target = asked
            self._ask_for_backup()

    @abstractmethod
    def _ask_for_backup(self) -> None:
        """Send the first request of a backup."""

    def _begin_file(self, head: BackupHead) -> None:
        if self._draft is not None:
            self._draft.close()
        self._draft = Draft(_BACKUP_PATH, self.disk).create()
        self._backup_writer = BackupWriter(_BACKUP_PATH, self._draft.handle, self.disk)
        self._backup_writer.begin(head)
        self._backup_header, self._offset = head, 0

    def _finish_file(self) -> None:
        assert self._draft is not None, "no file was begun"
        head = self._backup_writer.finish()
        self._draft.publish()
        self.newest = EntryId(head.term, head.index)
        self._cluster.faults["backup_taken"] += 1

    def _check_backup(self, snapshot: EntryId) -> None:
        committed = self._cluster.watch.agreement[GROUP].committed
        if not 0 < snapshot.index <= len(committed) or committed[snapshot.index - 1][0] != snapshot:
            raise InvariantBroken(
                "a backup is a committed state", f"it ends with entry {snapshot}, which isn't committed"
            )
        if snapshot.index < self._since:
            raise InvariantBroken(
                "a backup holds all that was acknowledged before it",
                f"it ends with entry {snapshot}, and clients were told of entry {self._since} before it was asked for",
            )


class FrozenBackupClient(BackupClient):
    """Reads each backup from a frozen state, as `Client.backup` does. At times it dies without releasing that."""

    _number = 0
    _piece = b""
    _is_asking = False

    @property
    def is_idle(self) -> bool:
        """Whether `end` was called and no backup is in progress."""
        return self._is_stopped and not self._is_asking

    def _ask_for_backup(self) -> None:
        self._number = self._random.getrandbits(63)
        self._ask(Freeze(self._number))

    def _ask(self, request: BackupRequest) -> None:
        raw = RawRequest(wire.SHARD_BACKUP, msgspec.msgpack.encode(request))
        task = Task([raw], lambda _, done: self._on_step(request, done), must=False)
        # The operator would send a task twice that it gets within a callback, and a chunk can be read only once.
        self._is_asking = True
        self._cluster.clock.after(0.0, self._operator.do, task)

    def _on_step(self, request: BackupRequest, done: bool) -> None:
        cluster, random, self._is_asking = self._cluster, self._random, False
        if done and isinstance(request, Freeze):
            (part,) = msgspec.convert(self._operator.answer, tuple[Part])
            self._check_backup(part.meta.id)
            self._begin_file(
                BackupHead("simulated", self._operator.target or "", GROUP, *part.meta.id, 0, 0, __version__)
            )
            self._backup_writer.begin_part(GROUP, part.meta)
            self._piece = b""
            if random.random() >= _ABANDONED_SHARE:
                self._ask(Read(self._number, GROUP, 0))
                return
            cluster.faults["backup_abandoned"] += 1
        elif isinstance(request, Read):
            if done and self._store(msgspec.convert(self._operator.answer, Chunk)):
                self._ask(Read(self._number, GROUP, self._offset, is_batched=random.random() < 0.5))
            else:
                self._ask(Release(self._number))
            return
        cluster.clock.after(BACKUP_GAP_MS_MAX * random.random(), self._plan_next_backup)

    def _store(self, first: Chunk) -> bool:
        """Write the chunks of a reply, and return whether more follow."""
        if not first.data:
            self._backup_writer.end_part()
            self._finish_file()
            return False
        for chunk in (first, *first.following):
            self._piece += chunk.data
            self._offset += len(chunk.data)
            if chunk.checksum is not None:
                self._backup_writer.append_piece(self._piece)
                self._piece = b""
        return True


def restore_cluster(cluster: Cluster, backup_client: BackupClient, workload: Workload, random: Random) -> None:
    """Retire all nodes and restore the newest backup, with its state and sessions, into a new cluster.

    Raises InvariantBroken if the restore is wrong, for example if a retried command is applied again.
    """
    if backup_client.newest is None:
        return
    answered = _last_command_per_session(cluster, backup_client.newest)
    for name in cluster.nodes:
        cluster.retire(name)
    issued = highest_version(cluster)
    cluster.upgrade_all()
    cluster.watch.rewind_to(GROUP, backup_client.newest.index)
    first = _restore_first_node(cluster, backup_client, backup_client.newest, random)
    cluster.recover()
    _check_restored_state(cluster, workload, backup_client.newest)
    check_next_version(cluster, issued)
    second = cluster.add_node()
    requests: list[OperatorRequest] = [RawRequest(wire.COMMAND, command) for command in answered]
    requests.append(AddLearner(second.node, second.peer_info.peer_address, promote=True))
    operator = cluster.add_operator()
    for request in requests:
        operator.do(Task([request], lambda request, done: None, must=False))
    cluster.wait_until(lambda: operator.is_idle, "end of what was asked of the new cluster", within_ms=60_000.0)
    cluster.recover(within_ms=60_000.0)  # the run may have limited the rate of the snapshot transfer
    voters = cluster.hosts[first].replica(GROUP).raft.configuration.voters
    if set(voters) != {first, second.node}:
        raise InvariantBroken("liveness", f"{second.node} joins the restored {first}, and its voters are {voters}")
    cluster.faults["backup_restored"] += 1


def _last_command_per_session(cluster: Cluster, snapshot: EntryId) -> list[bytes]:
    """Return each session's newest acknowledged command in the backup, encoded as a retry."""
    newest: dict[bytes, bytes] = {}
    model = cluster.watch.machines[GROUP].model
    for pending, _ in cluster.journal.answered:
        session, sequence = pending.session, pending.sequence
        if session is not None and 0 < model.answers.get((session.name, sequence), (0, None))[0] <= snapshot.index:
            newest[session.name] = commands.encode_command(session.name, sequence, sequence, pending.asked.body)
    return list(newest.values())


def _restore_first_node(cluster: Cluster, backup_client: BackupClient, snapshot: EntryId, random: Random) -> NodeId:
    """Restore the backup on a new host, start it as the first node, and return its name."""
    host = cluster.add_node()
    cluster.wipe(host.node)
    restored = restoring.restore(
        _BACKUP_PATH,
        f"{ROOT}/data",
        cluster="simulated",
        node=host.node,
        now_ms=WALL_EPOCH_MS + int(cluster.clock.now_ms),
        random=random,
        same_cluster=True,
        files=backup_client.disk,
        segment_bytes=cluster.segment_bytes,
    )
    backup_client.disk.cut_power("unsynced")
    shadow = cluster.watch.durability.model_of(host.node, GROUP)
    shadow.hard_state = HardState(snapshot.term)
    shadow.publish_snapshot(snapshot)
    host.renew(backup_client.disk, restored.incarnation)
    start_with_power_cuts(cluster, host.node)
    return host.node


def _check_restored_state(cluster: Cluster, workload: Workload, snapshot: EntryId) -> None:
    model = cluster.watch.machines[GROUP].model
    if not isinstance(model, KeyValueModel):
        return
    for asked in workload.read_all():
        found, expected = cluster.ask(asked), model.at(snapshot.index, asked.body.key)
        if (None if found is None else tuple(found)) != expected:
            raise InvariantBroken(
                "a restored state is the one that was backed up",
                f"{asked.body.key!r} is {found!r}, after entry {snapshot} it was {expected!r}",
            )
