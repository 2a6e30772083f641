"""Tests of the backlog: writes that wait for disk space keep their order."""

from collections.abc import Sequence

from aegis_replication.errors import DiskFull
from aegis_replication.log import Kind, LogWrite, make_entry
from aegis_replication.storage.backlog import Backlog
from aegis_replication.storage.base import Identity
from aegis_replication.storage.memory import MemoryStorage


def writes(index: int) -> Sequence[LogWrite]:
    return [LogWrite(1, index, entries=(make_entry(1, 1, index, Kind.NO_OP, b""),))]


class Disk:
    """A disk that accepts `capacity` writes and records them."""

    def __init__(self, capacity: int) -> None:
        self.capacity, self.written = capacity, list[int]()

    def write(self, some: Sequence[LogWrite]) -> bool:
        if not self.capacity:
            raise DiskFull("no capacity")
        self.capacity -= 1
        self.written.append(some[0].number)
        return True


def backlog_on(disk: Disk) -> Backlog:
    return Backlog(MemoryStorage(Identity("c", "n1", 1)), disk.write)


def test_new_write_queues_behind_pending_writes_even_if_space_is_free() -> None:
    disk = Disk(capacity=1)
    backlog = backlog_on(disk)
    assert [backlog.write(writes(1)), backlog.write(writes(2))] == [True, False]

    disk.capacity = 9
    is_written = backlog.write(writes(3))
    retried = [some[0].number for some, _ in backlog.retry()]

    assert (is_written, retried, disk.written, bool(backlog)) == (False, [2, 3], [1, 2, 3], False)


def test_retry_keeps_remaining_writes_queued_when_disk_fills_again() -> None:
    disk = Disk(capacity=0)
    backlog = backlog_on(disk)
    for index in (1, 2, 3):
        backlog.write(writes(index))

    disk.capacity = 1
    first = [some[0].number for some, _ in backlog.retry()]
    disk.capacity = 9
    then = [some[0].number for some, _ in backlog.retry()]

    assert (first, then, disk.written) == ([1], [2, 3], [1, 2, 3])


def test_no_flush_mark_is_written_while_writes_are_pending() -> None:
    disk = Disk(capacity=0)
    backlog = backlog_on(disk)
    assert not backlog.poll_space_change()

    backlog.write(writes(1))

    assert not backlog.write_mark()
    disk.capacity = 1
    assert len(list(backlog.retry())) == 1
    assert backlog.write_mark()
