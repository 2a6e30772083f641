"""The log names the method that blocks a node. The methods take the samples themselves, so no time passes."""

import pytest

import aegis_replication as aegis
from aegis_replication._server.node.blocking_methods import BlockingMethods
from tests.support.own_machines import Add, Journal
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

watches = []


def block():
    for watch in watches * 300:
        watch.sample()


class SlowJournal(Journal):
    def add(self, command):
        block()


class SlowClass(aegis.StateMachine):
    count: int = 0

    @aegis.command
    def add(self) -> None:
        block()


@pytest.mark.parametrize(
    ("machine", "command", "advice"),
    [
        (SlowJournal, Add(b"a"), "query or piece, or do it in a StorageEngine"),
        (SlowClass, SlowClass.add, "in the caller"),
    ],
)
def test_warnings_name_the_blocking_method_and_advise_no_thread(machine, command, advice, caplog, monkeypatch):
    monkeypatch.setitem(globals(), "watches", [])
    monkeypatch.setattr(BlockingMethods, "start", lambda self: watches.append(self))

    async def main():
        async with aegis.LocalCluster(3, state_machine=machine, seed=1) as cluster:
            await cluster.client().call(command)
            for node in cluster.nodes.values():
                node._record_loop_lag(5_000)

    run(main())

    for kind in "still blocked after 5 s", "stalled for 5000 ms":
        warning = next(each for each in caplog.messages if kind in each and f"{machine.__name__}.add (" in each)
        assert advice in warning
        assert "to a thread" not in warning


def test_warning_about_a_stall_names_settings_of_the_configuration_file(caplog):
    async def main():
        async with aegis.LocalCluster(2, seed=1) as cluster:
            cluster.nodes["n1"]._record_loop_lag(5_000)

    run(main())

    assert any("or raise election_timeout_min and election_timeout_max" in each for each in caplog.messages)
