"""Runs each test of SQLAlchemy's suite, with its setup and teardown, as one recorded command, and judges the run."""

import tempfile
from contextlib import closing
from functools import partial
from itertools import zip_longest
from pathlib import Path
from unittest import mock

import pytest
import sqlalchemy
from replicas import Replicas
from sqlalchemy.testing.plugin import pytestplugin
from sqlalchemy.testing.plugin.pytestplugin import *  # noqa: F403

from aegis_replication.contrib import sqlalchemy as contrib

PASSED_MIN = 950
"""Fewer would mean that the suite has skipped tests by mistake. That of SQLAlchemy 2.0 has about 1,000."""

_directory = tempfile.TemporaryDirectory()
_replicas = Replicas(Path(_directory.name))
_create_engine = sqlalchemy.create_engine


def create_engine(url, **options):
    """Return a new engine like that of the sessions. It may connect again, as most tests do."""
    options["creator"] = lambda: contrib._block.db
    with mock.patch.object(contrib, "create_engine", lambda url, **own: _create_engine(url, **own | options)):
        return contrib._engine.__wrapped__()


def without_own_tables(method):
    """Return a method of the dialect that lists only the suite's tables, because the suite expects no others."""
    return lambda *args, **kwargs: [n for n in method(*args, **kwargs) if not n.startswith(("aegis_", "probe"))]


def pytest_sessionstart(session):
    """Give the suite our dialect, and start its plugin, which connects once."""
    contrib._engine()  # registers the dialect
    sqlalchemy.create_engine = create_engine
    contrib._Dialect.get_table_names = without_own_tables(contrib._Dialect.get_table_names)
    contrib._Dialect.get_temp_table_names = without_own_tables(contrib._Dialect.get_temp_table_names)
    _replicas.run("the first connection", partial(pytestplugin.pytest_sessionstart, session))


def pytest_runtestloop(session):
    """Run the tests that apply, print the counts, and fail on an unequal replay or on too few tests."""
    from left_out import LEFT_OUT, applies  # it can be imported only after SQLAlchemy's plugin has started

    if session.config.option.collectonly:
        return None
    items = [*filter(applies, session.items)]
    session.config.hook.pytest_deselected(items=[item for item in session.items if not applies(item)])
    with closing(_replicas):
        for item, nextitem in zip_longest(items, items[1:]):
            _replicas.run(item.nodeid, partial(item.ihook.pytest_runtest_protocol, item=item, nextitem=nextitem))

    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    terminal.line("")
    for entry, reason in LEFT_OUT.items():
        terminal.line(f"left out: {entry} {reason}")
    for name in _replicas.unequal:
        terminal.line(f"unequal replay: {name}")
    passed, unequal = len(terminal.stats.get("passed", ())), len(_replicas.unequal)
    counts = f"{passed} tests passed; {unequal} of {_replicas.commands} commands had an unequal replay"
    terminal.line(f"SQLAlchemy {sqlalchemy.__version__}: {counts}")
    if not session.testsfailed and (unequal or passed < PASSED_MIN):  # exiting would hide the tracebacks
        pytest.exit(f"all replays must be equal, and at least {PASSED_MIN} tests must pass", returncode=1)
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Note the state after each phase of a test, because its teardown removes the rows."""
    _replicas.leader.note_state()
    return (yield)
