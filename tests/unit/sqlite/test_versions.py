"""The status notes nodes whose versions of SQLite differ."""

import sqlite3
from types import SimpleNamespace

from aegis_replication._server.node import machine_files
from aegis_replication._server.observability.diagnosis import setting_differences
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.storage_engines import Tally
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401


@in_virtual_time
async def test_status_notes_different_versions_of_sqlite(monkeypatch):
    async with running(size=2) as (cluster, _):
        first, second = (node.status_report() for node in cluster.nodes.values())
        await cluster.stop("n2")
        monkeypatch.setattr(machine_files, "sqlite3", SimpleNamespace(sqlite_version="3.99.0"))
        await cluster.start("n2")
        upgraded = cluster.nodes["n2"].status_report()

    assert not [*setting_differences([first, second], "n1")]
    [note] = setting_differences([first, upgraded], "n1")
    assert sqlite3.sqlite_version in note
    assert "3.99.0" in note


@in_virtual_time
async def test_another_engine_reports_no_version_of_sqlite():
    async with running(Tally) as (cluster, _):
        assert not cluster.nodes["n1"].status_report().sqlite
