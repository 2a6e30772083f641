"""A WaitQueue keeps commands on the leader, and the replica wakes it and answers its callers."""

import pytest

from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import Transfer, encode_admin
from aegis_replication._core.transactions.lock_waits import Waiter
from aegis_replication._keys.footprints import LockSet
from aegis_replication.state_machine.commands import NO_SESSION, Put, encode_command
from tests.support.group_lab import GroupLab

DELAY_MS = 7  # less than the heartbeat interval, so that no other timer is due first


class DelayQueue:
    """Holds every command until `due_ms`."""

    def __init__(self, replica):
        self.replica, self.waiters, self.due_ms = replica, [], replica.now_ms + DELAY_MS

    def hold_back(self, command, body, caller, replies):
        self.waiters.append(Waiter(caller, body, LockSet()))
        return True

    def take_ready(self, replies):
        return self.take_all() if self.replica.now_ms >= self.due_ms else []

    def take_all(self):
        waiters, self.waiters = self.waiters, []
        return waiters


@pytest.fixture
def cluster():
    made = GroupLab()
    made.elect()
    return made


@pytest.fixture
def waiting_put(cluster):
    """Send a Put that waits in a DelayQueue, and return its request number."""
    leader = cluster.replica(cluster.leader)
    leader.machine_services.add_queue(DelayQueue(leader))
    number = cluster.ask(cluster.leader, encode_command(NO_SESSION, 0, 0, Put(b"k", b"")))
    cluster.run()
    assert not cluster.is_answered(number)
    return number


def test_a_waiting_command_is_applied_when_its_queue_is_due(cluster, waiting_put):
    leader = cluster.replica(cluster.leader)
    assert leader.deadline_ms == leader.now_ms + DELAY_MS

    cluster.pass_time(2 * DELAY_MS)

    assert cluster.answer(waiting_put) == (wire.OK, 1)


def test_a_waiting_command_is_redirected_when_leadership_is_lost(cluster, waiting_put):
    cluster.ask(cluster.leader, encode_admin(Transfer()), kind=wire.ADMIN)
    cluster.run()

    assert cluster.answer(waiting_put)[0] == wire.NOT_LEADER
