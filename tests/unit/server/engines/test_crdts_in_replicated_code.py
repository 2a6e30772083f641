"""Code that every replica runs gets neither the system clock nor a random actor id from a CRDT."""

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._base.determinism import run_replicated
from aegis_replication._core.assembly.machines import machine_for
from aegis_replication._server.machines import make_machine
from aegis_replication.crdt import GCounter, LWWRegister, ORMap, Text
from aegis_replication.log import Kind, make_entry
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.state_machine.base import apply_in_steps, finish, restore_in_steps
from aegis_replication.state_machine.own import OwnMachine
from aegis_replication.storage_engine import Command, handles

DETERMINISTIC = 0, "refused"


def defaults():
    """Return the timestamp of a write, and what becomes of one without an actor id."""
    (register := LWWRegister("a")).set("x")
    try:
        GCounter().increment()
    except aegis.InvalidArgument:
        return register.timestamp, "refused"
    return register.timestamp, "drawn"


class Go(Command[None], frozen=True, tag=1):
    pass


async def test_each_method_of_an_engine_is_deterministic(tmp_path):
    seen = {}

    class Probe(SQLiteEngine):
        kind, schema, place = "probe", "create table t (x)", "handler"

        def __init__(self):
            seen["constructor"] = defaults()

        def open(self, directory):
            seen["open"] = defaults()
            super().open(directory)

        def commit(self):
            seen["commit"] = defaults()
            super().commit()

        @handles(Go)
        def go(self, command):
            seen.setdefault(f"{self.place} {defaults()}", defaults())

    async with aegis.open(tmp_path, state_machine=Probe) as db:
        await db.call(Go())
        Probe.place = "transaction"
        tx = await aegis.TransactionCoordinator(db).begin()
        await tx.execute(Go(), key="k")
        await tx.commit()

    assert {name.split()[0] for name in seen} == {"constructor", "open", "commit", "handler", "transaction"}
    assert {*seen.values()} == {DETERMINISTIC}


def test_each_step_of_a_handler_is_deterministic_and_the_code_between_them_is_not():
    class Step(msgspec.Struct, array_like=True, tag=1):
        pass

    def handler(command):
        for _ in range(2):
            yield defaults()

    machine = OwnMachine(type("Machine", (), {"handlers": {Step: handler}})())

    assert [(inside, defaults()[1]) for inside in machine.handlers[Step](Step())] == 2 * [(DETERMINISTIC, "drawn")]


def test_raw_apply_and_restore_are_deterministic():
    seen = []

    class Raw:
        def apply(self, entry):
            seen.append(defaults())
            return [None]

        def restore(self, pieces):
            seen.append(defaults())

        check = join = query = freeze = digest = split = None

    finish(apply_in_steps(machine_for(Raw()), make_entry(1, 1, 1, Kind.COMMANDS, b"", count=1)))
    finish(restore_in_steps(Raw(), []))

    assert seen == 2 * [DETERMINISTIC]


def test_removal_in_a_handler_mints_the_dots_that_its_log_first_had():
    def drop():
        (notes := ORMap("a")).at("note", Text).insert(0, "abc")
        notes.remove("note")
        return len(notes.context())

    assert (run_replicated(drop), drop()) == (3, 4)


def test_mark_ends_with_an_exception():
    with pytest.raises(ZeroDivisionError):
        run_replicated(divmod, 1, 0)

    assert defaults()[1] == "drawn"


def test_function_that_makes_a_machine_is_deterministic():
    seen = []

    make_machine(lambda: seen.append(defaults()))

    assert seen == [DETERMINISTIC]
