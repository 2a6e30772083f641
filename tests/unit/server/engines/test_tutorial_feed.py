"""The tutorial's change feed never skips or repeats a change silently."""

import re
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

import aegis_replication as aegis
from aegis_replication._tools.engine_check import rules
from aegis_replication._tools.engine_check.history import History
from aegis_replication.shard.map import token_of
from aegis_replication.testing import check_machine

TUTORIAL = Path(__file__).parents[4] / "docs/builders/tutorial.md"


@pytest.fixture(scope="module")
def page():
    """The requests and the plain engines of the tutorial."""
    module = ModuleType(__name__)
    for block in re.findall(r"```python\n(.*?)```", TUTORIAL.read_text(encoding="utf-8"), re.DOTALL):
        if re.search(r"class (Shorten|Links|LiveLinks)\(", block):
            exec(block, vars(module))
    return module


@pytest.fixture
def history(page, tmp_path):
    """A source of replicas, in which a command's position is its time in seconds."""
    return History(lambda replica: page.LiveLinks(), tmp_path, [], [])


def test_engine_keeps_the_contract(page, monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)
    commands = [page.Shorten("a", "url"), page.Forget("b"), page.Expire(1)]

    check_machine(page.LiveLinks, commands, [page.Resolve("a"), page.ChangesAfter(None)])


async def test_restore_refuses_only_cursors_from_after_the_backup(page, tmp_path):
    async with aegis.open(tmp_path / "old", state_machine=page.LiveLinks, timeout=30) as db:
        await db.call(page.Shorten("a", "url"))
        _, kept = await db.query(page.ChangesAfter(None))
        await db.backup(tmp_path / "backup")
        await db.call(page.Shorten("b", "url"))
        _, lost = await db.query(page.ChangesAfter(kept))

    await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new")

    async with aegis.open(tmp_path / "new", state_machine=page.LiveLinks, timeout=30) as db:
        for name in "bcd":  # before and after the cursor's number is reused
            with pytest.raises(aegis.CommandFailed, match="CursorLost"):
                await db.query(page.ChangesAfter(lost))
            await db.call(page.Shorten(name, "url"))
        changes, _ = await db.query(page.ChangesAfter(kept))
        assert [change[2] for change in changes] == [*"bcd"]


def test_expiry_is_delivered_and_only_a_trimmed_cursor_is_refused(page, history):
    with history.replica() as replica:
        read = replica.engine.changes_after
        replica.run(0, [page.Shorten(name, "url") for name in "abc"])
        (trimmed, kept, _), _ = read(page.ChangesAfter(None))

        replica.run(101, [page.Expire(100)])

        changes, last = read(page.ChangesAfter(kept))
        assert [change[2:] for change in changes] == [("c", "url"), ("a", None), ("b", None)]
        with pytest.raises(aegis.CommandFailed, match="CursorLost"):
            read(page.ChangesAfter(trimmed))
        with pytest.raises(aegis.NotYet):
            read(page.ChangesAfter(last))


def test_two_copies_that_divide_the_keys_continue_one_cursor(page, history):
    middle, delivered = sorted(token_of("hash", name) for name in (b"b", b"c", b"d"))[1], []
    with history.replica() as parent:
        parent.run(0, [page.Shorten(name, "url") for name in "abcd"])
        (cursor, *_), _ = parent.engine.changes_after(page.ChangesAfter(None))
        parent.checkpoint(copy := history.new_directory())

    for tokens in (b"", middle), (middle, None):
        with history.replica(history.new_directory(copy)) as half:
            half.engine.replica = replace(half.engine.replica, tokens=tokens)
            half.run(4, [page.Shorten(name, "url") for name in "efgh" if half.engine.replica.owns(name)])
            delivered += half.engine.changes_after(page.ChangesAfter(cursor))[0]

    assert sorted(change[2] for change in delivered) == [*"bcdefgh"]


def test_forgetting_an_unknown_name_is_no_change(page, history):
    with history.replica() as replica:
        replica.run(0, [page.Forget("a")])

        with pytest.raises(aegis.NotYet):
            replica.engine.changes_after(page.ChangesAfter(None))


async def test_data_of_the_engine_without_a_feed_is_refused(page, tmp_path):
    async with aegis.open(tmp_path, state_machine=page.Links, timeout=30) as db:
        await db.call(page.Shorten("a", "url"))

    with pytest.raises(aegis.AegisError, match="live-links"):
        async with aegis.open(tmp_path, state_machine=page.LiveLinks):
            pass
