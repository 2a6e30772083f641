"""The status notes nodes whose versions of SQLite differ."""

import sqlite3

from aegis_replication._server.observability.diagnosis import setting_differences
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401


@in_virtual_time
async def test_status_notes_different_versions_of_sqlite(monkeypatch):
    async with running(size=2) as (cluster, _):
        first, second = (node.status_report() for node in cluster.nodes.values())
        monkeypatch.setattr(sqlite3, "sqlite_version", "3.99.0")
        upgraded = cluster.nodes["n2"].status_report()

    assert not [*setting_differences([first, second], "n1")]
    [note] = setting_differences([first, upgraded], "n1")
    assert first.sqlite in note
    assert "3.99.0" in note
