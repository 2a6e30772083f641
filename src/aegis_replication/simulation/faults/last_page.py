"""Faults: damage to the last page of a log, and power failures that tear a flush note."""

from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.disk import ROOT, DiskSpeed
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host, running
from aegis_replication.simulation.sectors import PAGE_BYTES
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.files import opened
from aegis_replication.storage.inspection import TORN, Inspection
from aegis_replication.storage.records import Position, offset_of, segment_of

_FLUSH_ALLOWANCE_MS = 10.0  # for the flush of the note, and those that it waits for


class LastPageFaults(Injector):
    """Ends a node again and again. The nemesis restarts it, and must neither pause nodes nor slow their disks."""

    def begin(self) -> None:
        for host in self._cluster.hosts.values():
            host.disk.speed = DiskSpeed()
        for number in range(1, 9):  # all end before the run heals
            self._later(500.0 * number + self._random.uniform(0.0, 200.0), self._inject)

    def _inject(self) -> None:
        if up := running(self._cluster.hosts):
            host = self._random.choice(up)
            if self._random.random() < 0.3:
                self._tear_note(host, 500)
            else:
                delay_ms = host.settings.config.heartbeat_interval_ms + _FLUSH_ALLOWANCE_MS
                self._later(delay_ms, self._end_and_damage, host, host.life, flushed_writes_end(host))

    def _tear_note(self, host: Host, polls_left: int) -> None:
        """Cut the power while a note is being flushed. The node must start again."""
        if host.is_up and host.disk.tear_flush_notes(self._random):
            self._cluster.crash(host.node, losing="some")
        elif polls_left:
            self._later(0.2, self._tear_note, host, polls_left - 1)

    def _end_and_damage(self, host: Host, life: int, end: Position) -> None:
        if host.life != life or not end:
            return
        if self._random.random() < 0.3:
            end = flushed_writes_end(host)
            self._cluster.stop(host.node)
        else:
            self._cluster.crash(host.node, losing=self._random.choice(("nothing", "some", "unsynced")))
        check_damage_is_detected(host, end)


def flushed_writes_end(host: Host) -> Position:
    """Return the end of the last write that a running node has flushed."""
    assert isinstance(host.storage, DirectoryStorage), f"{host.node} keeps its log elsewhere"
    return host.storage._wal.flushed_writes_end


def check_damage_is_detected(host: Host, end: Position) -> None:
    """On a copy of a stopped node's disk, zero a segment from the page of the write that ends at `end`.

    Raises InvariantBroken if that passes for an unfinished write.
    """
    assert isinstance(host.storage, DirectoryStorage), f"{host.node} keeps its log elsewhere"
    disk, segments = host.disk.copy(), host.storage._wal.segments
    path, start = segments.path_of(segment_of(end)), (offset_of(end) - 1) // PAGE_BYTES * PAGE_BYTES
    if path not in disk.durable_files(segments.path):  # recycled since
        return
    with opened(disk, path, "write") as handle:
        if not any(disk.pread(handle, offset_of(end) - start, start)):  # the page holds only the write's padding
            return
        disk.pwritev(handle, (bytes(disk.size(handle) - start),), start)
    disk.faults["last_page_damaged"] += 1
    with Inspection(f"{ROOT}/data", files=disk) as inspection:
        if all(finding.severity == TORN for finding in inspection.verify()):
            raise InvariantBroken("damage is detected", f"{host.node} would drop writes from byte {start} of {path}")
