"""The shards of a node take turns at Alembic. These tests use real threads."""

import sys
import threading
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest

import aegis_replication as aegis
from aegis_replication._base import timed_thread
from aegis_replication.contrib import sqlalchemy
from tests.support.orm import Empty, add_revision, upgrade
from tests.support.sqlite_clusters import declared, query
from tests.support.waiting import HUNG_SECONDS


@pytest.mark.long
async def test_concurrent_upgrades_change_only_their_own_shards(tmp_path, request):
    add_revision(tmp_path, 1, "for n in range(20):\n    op.create_table(f't{n}', sa.Column('v', sa.Text))")
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(1e-4)

    async with aegis.open(shards=8, state_machine=declared(Empty), timeout=HUNG_SECONDS) as db:
        assert await db.call_all(upgrade(tmp_path)) == [["r1"]] * 8
        assert await db.query_all(query("select count(*) from sqlite_schema where name glob 't*'")) == [[[20]]] * 8


def test_waiting_upgrade_makes_progress_when_another_ends(tmp_path, monkeypatch):
    """So only a revision's own time can make the node refuse it as stuck."""
    turns, is_waiting = sqlalchemy._Turns(), threading.Event()
    monkeypatch.setattr(timed_thread, "system_time", count(1).__next__)
    monkeypatch.setattr(sqlalchemy, "_alembic_turns", turns)
    wait = turns._has_ended.wait
    monkeypatch.setattr(turns._has_ended, "wait", lambda: is_waiting.set() or wait())
    engine = SimpleNamespace(_aegis_record_progress=Empty._aegis_record_progress, session=sys.exit)
    waiter = timed_thread.TimedThread(target=pytest.raises, args=(SystemExit, Empty.run_alembic, engine, tmp_path))

    with turns.take(int):
        waiter.start()
        assert is_waiting.wait(HUNG_SECONDS)
        assert waiter.progressed_at == 0
    waiter.join()

    assert waiter.progressed_at == 1
