"""A leader proposes an engine's `periodic_commands` by itself."""

from datetime import timedelta
from math import inf, nan
from types import SimpleNamespace

import pytest

from aegis_replication._core.engines.periodic import PeriodicCommands
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import reply_with
from aegis_replication._tools.engine_check import rules
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine._threaded import PeriodicCommand
from aegis_replication.storage_engine import Command, handles
from aegis_replication.testing import check_machine
from tests.support.group_lab import GroupLab
from tests.support.storage_engines import Add, Controls, Count, SqliteTally, Tally
from tests.support.tally_clusters import cluster_of, until


class Sweep(Command[None], tag=3):
    pass


def declaring(commands, base=Tally):
    return type("Periodic", (base,), {"periodic_commands": commands})


class Leader:
    """A replica with one command every minute, whose time and replies the test controls."""

    def __init__(self):
        self.cores = GroupLab(["n1"])
        real = self.cores.replica(self.cores.elect())
        self.raft, self.group, self.applied, self.now_ms, self.callers = real.raft, real.group, real.applied, 0, []
        threaded = SimpleNamespace(periodic=[PeriodicCommand("Sweep", b"", 60_000)])
        self.commands = SimpleNamespace(parts=SimpleNamespace(threaded=threaded))
        self.periodic = PeriodicCommands(self)

    def on_request(self, event, effects):
        self.callers.append((event.connection, event.number))

    def proposals_by(self, now_ms):
        self.now_ms = now_ms
        self.periodic.advance([])
        return len(self.callers)

    def reply(self, status):
        replies = [(7, b"of a client"), reply_with(self.callers[-1], status, "why")]
        due_ms = self.periodic.advance(replies)
        assert replies == [(7, b"of a client")]
        return due_ms


@pytest.mark.parametrize(("status", "due_ms"), [(wire.OK, 160_000), (wire.FAILED, 160_000), (wire.DISK_FULL, 105_000)])
def test_next_run_counts_from_the_reply(status, due_ms):
    leader = Leader()
    assert leader.proposals_by(0) == leader.proposals_by(100_000) == 1

    assert leader.reply(status) == due_ms

    assert (leader.proposals_by(due_ms - 1), leader.proposals_by(due_ms)) == (1, 2)


def test_new_leader_first_applies_the_entries_of_earlier_terms():
    leader = Leader()
    leader.applied = 0

    assert leader.proposals_by(0) == 0


def test_held_command_waits_without_a_deadline_until_its_release():
    leader = Leader()
    leader.periodic.is_held = lambda: leader.now_ms < 10

    assert leader.periodic.advance([]) == inf
    assert (leader.proposals_by(9), leader.proposals_by(10)) == (0, 1)


def test_lasting_problem_is_logged_once():
    leader = Leader()

    for minute, status in enumerate([wire.OK, wire.FAILED, wire.FAILED, wire.OK]):
        leader.proposals_by(60_000 * minute)
        leader.reply(status)

    assert [change.why for change in leader.raft.take_output().changes] == [
        "the periodic command Sweep has failed, and will be repeated: why",
        "the periodic command Sweep works again",
    ]


@pytest.mark.parametrize(("base", "shards"), [(Tally, 2), (SqliteTally, None)])
async def test_command_is_repeated_without_a_client(base, shards):
    async with cluster_of(declaring({Add(): 0.1}, base), controls := Controls(), 1, shards=shards):
        await until(lambda: controls.calls["add"] >= 2 * (shards or 1))


async def test_each_new_leader_runs_the_command():
    async with cluster_of(declaring({Add(): 3600}), controls := Controls()) as cluster:
        await until(lambda: controls.calls["add"] >= 3)

        await cluster.kill(await cluster.wait_leader())

        await until(lambda: controls.calls["add"] >= 5)


async def test_command_that_check_refuses_is_reported(caplog):
    class Refusing(declaring({Add(): 3600})):
        def check(self, command):
            raise ValueError("not today")

    async with cluster_of(Refusing, Controls(), 1):
        await until(lambda: "the periodic command Add has failed" in caplog.text)
    with pytest.raises(AssertionError, match="refuses the periodic command"):
        check_machine(Refusing, [], [Count()])


@pytest.mark.parametrize(
    "commands",
    [
        [Add()],
        *({command: 1} for command in (Add, Count(), Sweep(), Add(5))),
        *({Add(): seconds} for seconds in (0, nan, inf, True, timedelta(1))),
    ],
)
async def test_wrong_declaration_is_refused_at_the_start(commands):
    with pytest.raises(InvalidArgument, match=r"Periodic\.periodic_commands"):
        async with cluster_of(declaring(commands), Controls(), 1):
            pass


def test_check_machine_refuses_a_wrong_declaration():
    with pytest.raises(InvalidArgument, match=r"periodic_commands is .*: map commands to seconds"):
        check_machine(declaring([Add()]), [Add()], [Count()])


def test_check_machine_runs_periodic_commands(monkeypatch):
    class Broken(declaring({Sweep(): 60})):
        @handles(Sweep)
        def sweep(self, command):
            raise KeyError

    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)

    with pytest.raises(AssertionError, match=r"Sweep\(\) raises KeyError"):
        check_machine(Broken, [Add()], [Count()])
