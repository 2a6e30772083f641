"""A leader warns if a command's result differs from that of its dry run."""

import asyncio
from contextlib import contextmanager

import msgspec
import pytest

from aegis_replication._core.services.storage_engines import dry_runner
from aegis_replication.errors import CommandFailed, InvalidCommand, UnreadableResult
from aegis_replication.log import Entry
from aegis_replication.state_machine.commands import NO_SESSION
from aegis_replication.storage_engine import Command, DryRunFirst, handles
from tests.support.storage_engines import Controls, Tally
from tests.support.tally_clusters import cluster_of

WARNING = "had another result in its dry run"


class Echo(Command[int | set[str] | None], tag=3):
    """Return one value in a dry run, and another when applied. A text stands for one of `Echoing.answer`'s cases."""

    tried: int | list[str] | str | None
    applied: int | list[str] | str | None


class Echoing(Tally, DryRunFirst):
    is_dry = False

    @contextmanager
    def dry_run(self):
        self.is_dry = True
        yield
        self.is_dry = False

    @handles(Echo)
    def answer(self, command):
        match value := command.tried if self.is_dry else command.applied:
            case "refuse":
                raise CommandFailed("Refused", f"in a dry run: {self.is_dry}")
            case "raise":
                raise ValueError
            case "unsendable":
                return object()
        return value


async def send(*commands):
    """Send the commands together, and return their results or the types of their errors."""
    async with cluster_of(Echoing, Controls(), 1) as cluster:
        results = await asyncio.gather(*map(cluster.client().call, commands), return_exceptions=True)
    return [type(each) if isinstance(each, Exception) else each for each in results]


@pytest.mark.parametrize(
    ("command", "result"),
    [
        (Echo(1, 2), 2),
        (Echo(None, 2), 2),
        (Echo(["a"], ["b"]), {"b"}),
        (Echo("refuse", 2), 2),
        (Echo(1, "refuse"), CommandFailed),
    ],
)
async def test_another_result_is_logged_once_and_fails_no_call(command, result, caplog):
    assert await send(Echo(0, 0), command, command) == [0, result, result]

    assert [each.levelname for each in caplog.records if WARNING in each.message] == ["WARNING"]


async def test_results_that_are_equal_for_a_client_get_no_warning(caplog):
    commands = [Echo(1, 1), Echo("raise", 0), Echo(2, 2), Echo(["a", "b"], ["b", "a"]), Echo("refuse", "refuse")]

    results = await send(*commands, Echo("unsendable", "unsendable"), Echo(3, 3))

    assert results == [1, InvalidCommand, 2, {"a", "b"}, CommandFailed, UnreadableResult, 3]
    assert WARNING not in caplog.text


async def test_results_beyond_the_limit_are_not_kept(monkeypatch, caplog):
    monkeypatch.setattr(dry_runner, "KEPT_RESULT_BYTES_MAX", 10)

    await send(Echo(["a" * 10], ["b"]))

    assert WARNING not in caplog.text


@pytest.mark.parametrize(("stamp", "is_same", "warns"), [(7, True, True), (7, False, False), (8, True, False)])
async def test_only_the_entry_of_a_dry_run_is_compared_with_it(stamp, is_same, warns, caplog):
    async with cluster_of(Echoing, Controls(), 1) as cluster:
        await cluster.client().call(Echo(0, 0))
        tester = cluster.nodes["n1"].replica().commands.parts.threaded.tester
        tried, other = (msgspec.msgpack.encode((NO_SESSION, 0, 0, Echo(each, each))) for each in (1, 2))
        tester.run([tried], 7)

        tester.compare(Entry(term=1, index=9, kind=0, count=1, stamp=stamp, frame=tried if is_same else other), [2])

    assert (WARNING in caplog.text) == warns
