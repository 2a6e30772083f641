"""The exception of a signal handler in a node's turn reaches the program, and the node's state equals its replay."""

import asyncio
import contextlib
import dataclasses
import os
import shutil

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._server.node.node import Node
from aegis_replication._server.runtime.snapshot_work import SnapshotWork
from aegis_replication.crdt import PNCounter
from tests.support.interrupts import Interrupter
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.variants import long, quick
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

SAMPLES = int(os.environ.get("INTERRUPTED_LINES", "5"))
"""How many lines of each kind of call are interrupted. A few thousand cover all, which takes minutes."""


class Alarm(Exception):
    pass


KINDS = [SystemExit, TimeoutError, ValueError, KeyboardInterrupt, Alarm]


@dataclasses.dataclass
class Deposit:
    amount: int

    def __post_init__(self) -> None:
        self.amount = abs(self.amount)


class Account(aegis.StateMachine):
    deposits: list[Deposit] = []  # noqa: RUF012
    count: int = 0

    @aegis.command
    def deposit(self, deposit: Deposit) -> Deposit:
        self.deposits.append(deposit)
        self.count += 1
        return deposit

    @aegis.command
    def give_up(self, exits: bool) -> None:
        self.count += 1
        raise (SystemExit if exits else TimeoutError)("own")

    @aegis.query
    def halves(self) -> tuple[int, int]:
        return len(self.deposits), self.count


async def write_keys(db):
    await db.batch().put("a", "1").put("b", "1").commit()


async def read_keys(db):
    return await db.count(prefix="a"), await db.count(prefix="b")


async def deposit(db):
    await db.machine(Account).deposit(Deposit(1))


async def read_account(db):
    return tuple(await db.machine(Account).halves())


async def increment_object(db):
    await db.crdt("c", PNCounter).increment()


async def read_object(db):
    return (await db.crdt("c", PNCounter).value(),) * 2


CALLS = {
    "class": ({"state_machine": Account}, deposit, read_account),
    "instance": ({"machines": [Account]}, deposit, read_account),
    "keys": ({}, write_keys, read_keys),
    "object": ({}, increment_object, read_object),
    "shards": ({"machines": [Account], "shards": 2}, deposit, read_account),
    "disk": ({"store": "disk"}, write_keys, read_keys),
}


def causes_of(error):
    return [] if error is None else [error, *causes_of(error.__cause__ or error.__context__)]


def interrupt(path, name, interrupter, monkeypatch):
    """Make one write whose turns `interrupter` traces, and check what the program sees then and after a restart."""
    options, write, read = CALLS[name]
    take_turn = Node._take_turn
    traced, reached, failures = [], [], []
    seen = {}

    async def serve():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reached.append(context.get("exception")))
        async with aegis.open(path, **options) as db:
            await read(db)
            traced.append(True)
            try:
                await write(db)
                seen["is_acknowledged"] = True
            except aegis.InvalidCommand:  # the leader was computing the effect, and keeps running
                pass
            except aegis.CommandFailed as error:  # likewise, but the exception was raised within the command
                if (error.kind, error.message) == (type(interrupter.error).__name__, "signal"):
                    reached.append(interrupter.error)
            finally:
                traced.clear()
            seen["state"] = await read(db)

    async def restart():
        async with aegis.open(path, **options) as db:
            return await read(db)

    with monkeypatch.context() as patch:
        patch.setattr(Node, "_take_turn", lambda node: interrupter.call(take_turn, node) if traced else take_turn(node))
        try:
            run(serve())
        except (SystemExit, KeyboardInterrupt) as error:
            reached.append(error)
        except (aegis.NodeFailed, aegis.OutcomeUnknown) as error:
            failures.append(error)
    replayed = run(restart())
    shutil.rmtree(path)

    assert not interrupter.where or any(interrupter.error in causes_of(each) for each in reached), interrupter.where
    assert all(interrupter.error in causes_of(each) for each in failures), interrupter.where
    outcomes = [(1, 1)] if "is_acknowledged" in seen else [(0, 0)] if seen else [(0, 0), (1, 1)]
    assert replayed in outcomes, interrupter.where
    assert seen.get("state", replayed) == replayed, interrupter.where


@pytest.mark.long
@pytest.mark.parametrize("name", ["class", "instance", "keys", *long("object", "shards", "disk")])
def test_exception_in_a_turn_reaches_the_program_and_leaves_no_partial_write(tmp_path, monkeypatch, name):
    for _ in range(2):  # the first call may fill caches, so its lines depend on the tests before this one
        interrupt(tmp_path / "data", name, counter := Interrupter(), monkeypatch)

    for number, line in enumerate(range(1, counter.lines, max(1, counter.lines // SAMPLES))):
        interrupt(tmp_path / "data", name, Interrupter(KINDS[number % len(KINDS)]("signal"), line), monkeypatch)

    assert counter.lines > 100


@quick("SystemExit-instance")
@pytest.mark.parametrize("name", ["class", "instance"])
@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, TimeoutError])
def test_interrupted_command_has_no_effect_at_the_next_start(tmp_path, name, kind):
    pending = [kind("signal")]

    class Interrupted(Account):
        @aegis.command
        def add(self) -> None:
            self.count += 1
            if pending:
                raise pending.pop()
            self.deposits.append(Deposit(1))

    options = {"state_machine": Interrupted} if name == "class" else {"machines": [Interrupted]}

    async def serve():
        async with aegis.open(tmp_path, **options) as db:
            await db.machine(Interrupted).add()

    async def restart():
        async with aegis.open(tmp_path, **options) as db:
            return tuple(await db.machine(Interrupted).halves())

    with pytest.raises(aegis.CommandFailed if kind is TimeoutError else kind) as raised:
        run(serve())

    assert kind in map(type, causes_of(raised.value)) or raised.value.kind == kind.__name__
    assert run(restart()) == (0, 0)


@quick("instance")
@pytest.mark.parametrize("name", ["class", "instance"])
def test_command_that_itself_raises_system_exit_or_timeout_error_just_fails(name):
    async def main():
        async with aegis.open(**CALLS[name][0]) as db:
            for exits, text in [(True, "SystemExit: own"), (False, "TimeoutError: own")]:
                with pytest.raises(aegis.CommandFailed, match=text):
                    await db.machine(Account).give_up(exits)
            assert await read_account(db) == (0, 0)

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("kind", [SystemExit, TimeoutError])
def test_exception_while_a_snapshot_is_saved_reaches_the_program(tmp_path, monkeypatch, kind):
    pending, reached, save = [error := kind("signal")], [], SnapshotWork.save

    def pieces_until_signal(pieces):
        yield next(pieces)
        if pending:
            raise pending.pop()
        yield from pieces

    def save_until_signal(work, request):
        return save(work, msgspec.structs.replace(request, pieces=pieces_until_signal(iter(request.pieces))))

    monkeypatch.setattr(SnapshotWork, "save", save_until_signal)
    written = []

    async def serve():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reached.append(context.get("exception")))
        async with aegis.open(tmp_path, snapshot_threshold=5) as db:
            for _ in range(20):
                written.append(await db.increment("n"))

    async def restart():
        async with aegis.open(tmp_path) as db:
            return await db.increment("n")

    with pytest.raises(SystemExit) if kind is SystemExit else contextlib.nullcontext():
        run(serve())

    assert not pending
    assert kind is SystemExit or reached == [error]
    assert run(restart()) - len(written) in (1, 2)
