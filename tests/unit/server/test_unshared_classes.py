"""The `aegis` command learns the `state_machine` of a directory that was never shared."""

from contextlib import suppress
from random import Random

import pytest
from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication._client.sharing.succession import Order
from aegis_replication._client.sharing.wishes import wishes_of
from aegis_replication._server.offline.restoring import restore
from aegis_replication._server.shared_node import SharedNode
from tests.support.stored_shards import _quick_disks  # noqa: F401


class Tally(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self) -> None:
        self.total += 1


def class_of(root, *, is_command=True):
    """Return the name of the class that a shared node runs for a starter without classes."""
    wishes = replace(wishes_of({"node.data": root}, {}, (), None), opened_ns=0 if is_command else 1)
    return SharedNode(Order(str(root), wishes), {})._wishes.state_machine


async def write(root, cls):
    async with aegis.open(root, state_machine=cls, timeout=60) as db:
        await (db.machine(cls).add() if cls else db.put("key", "value"))


async def test_only_the_command_obeys_the_class_of_the_last_start(tmp_path):
    async with aegis.open(tmp_path, state_machine=Tally):
        pass
    assert (class_of(tmp_path), class_of(tmp_path, is_command=False)) == ("Tally", "")

    await write(tmp_path, None)

    assert class_of(tmp_path) == ""


@pytest.mark.parametrize(("right", "wrong", "name"), [(Tally, None, "Tally"), (None, Tally, "")])
async def test_start_with_the_wrong_class_leaves_the_note(tmp_path, right, wrong, name):
    await write(tmp_path, right)

    with suppress(aegis.AegisError):
        await write(tmp_path, wrong)

    assert class_of(tmp_path) == name


async def test_restore_notes_the_class(tmp_path):
    async with aegis.open(state_machine=Tally, timeout=60) as db:
        await db.machine(Tally).add()
        await db.backup(tmp_path / "backup")

    restore(
        tmp_path / "backup", tmp_path / "copy", cluster="copy", node="n1", now_ms=1, ignore_clock=True, random=Random(1)
    )

    assert class_of(tmp_path / "copy") == "Tally"
