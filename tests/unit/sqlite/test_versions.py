"""A node warns when its version of SQLite has changed, and the status notes nodes that differ."""

import shutil
import sqlite3
from pathlib import Path

import pytest

from aegis_replication._server.observability.diagnosis import setting_differences
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

GOLDEN = Path(__file__).parents[2] / "golden/sqlite-version"


def warnings_in(caplog):
    return [text for text in caplog.messages if "SQLite has changed" in text]


@pytest.mark.parametrize("shards", [None, 2])
@in_virtual_time
async def test_node_warns_once_when_its_sqlite_has_changed(shards, tmp_path, monkeypatch, caplog):
    for version in "3.40.1", "3.40.1", "3.99.0", "3.99.0":
        monkeypatch.setattr(sqlite3, "sqlite_version", version)
        async with running(directory=tmp_path, shards=shards):
            pass

    [warning] = warnings_in(caplog)
    assert "from 3.40.1 to 3.99.0" in warning
    assert "aegis snapshot take" in warning


@pytest.mark.parametrize("has_file", [False, True])
@in_virtual_time
async def test_directory_without_the_stored_version_counts_as_unchanged(has_file, tmp_path, monkeypatch, caplog):
    async with running(directory=tmp_path):
        pass
    (stored := tmp_path / "n1/sqlite-version").unlink()
    if has_file:
        shutil.copy(GOLDEN, stored)
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.99.0")

    async with running(directory=tmp_path):
        assert ["from 3.40.1 to" in text for text in warnings_in(caplog)] == [True] * has_file


@in_virtual_time
async def test_damaged_file_of_the_version_is_replaced_without_a_warning(tmp_path, caplog):
    async with running(directory=tmp_path):
        pass
    (stored := tmp_path / "n1/sqlite-version").write_bytes(bytes(4096))

    async with running(directory=tmp_path):
        assert (warnings_in(caplog), stored.read_text().strip()) == ([], sqlite3.sqlite_version)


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
