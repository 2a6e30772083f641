"""Tests that an encoded row and a resident instance with the same state are compared by the same parts."""

import pytest

from aegis_replication.state_machine._user.api import call
from aegis_replication.state_machine._user.instance_classes import ClassRunner
from aegis_replication.state_machine.commands import encode_query
from tests.support.instance_lab import Account, Notes


@pytest.mark.parametrize(
    ("cls", "command", "changed"),
    [
        (Account, call(Account.deposit, 0), []),
        (Account, call(Account.deposit, 5), ["balance"]),
        (Notes, call(Notes.write, "title", "text"), ["pages"]),
    ],
)
def test_normalized_row_contains_only_changed_attributes(cls, command, changed):
    runner = ClassRunner(cls)
    instance = runner.create()
    runner.run_command(instance, 1, encode_query(command))

    clock_ms, *parts = runner.normalize_row(runner.encode_row(instance))

    assert (clock_ms, parts) == (instance.clock_ms, [*runner.encode_parts(instance, omit_initial=True)])
    assert [name for name, _ in parts] == changed
