"""Tests of what a machine with sessions reports about their use."""

from unittest.mock import Mock

import pytest

from aegis_replication.log import Kind, make_entry
from aegis_replication.simulation.own_disk import KeyValueOnDisk, own_disk
from aegis_replication.state_machine.commands import Increment, encode_command
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from tests.support.storage_lab import Lab

ONE, TWO = b"1" * 16, b"2" * 16


def apply(machine, index, session, sequence=0, body=None):
    payload = machine.join([encode_command(session, sequence, sequence, body)])
    machine.apply(make_entry(1, 1, index, Kind.COMMANDS, payload, count=1, stamp=index))


@pytest.fixture
def machine():
    """A durable machine whose first entry has opened session ONE."""
    own = KeyValueOnDisk()
    own.disk = own_disk(Lab().disk, 1)
    machine = DurableSessionMachine(own)
    machine.open()
    apply(machine, 1, ONE)
    return machine


def test_only_a_new_command_of_an_open_session_would_run(machine):
    apply(machine, 2, ONE, 1, Increment(b"n"))

    assert machine.would_run(ONE, 2, 1)
    assert not machine.would_run(ONE, 1, 1)
    assert not machine.would_run(TWO, 1, 1)


def test_commit_receives_only_the_sessions_that_the_entry_used(machine):
    machine.own.commit = commit = Mock()

    apply(machine, 2, TWO)

    assert list(commit.call_args.args[2]) == [TWO]
