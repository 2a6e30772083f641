"""Fixtures for nodes in virtual time, on either store."""

import pytest

from aegis_replication.storage import flush
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401


@pytest.fixture(params=["memory", "disk"])
def store(request, tmp_path, monkeypatch, small_segments):
    """Return the arguments of a LocalCluster with one of the stores."""
    monkeypatch.setattr(flush, "can_flush_in_background", lambda: False)  # a helper process lives in real time
    return {"seed": 1} | ({"store": "disk", "directory": tmp_path / "nodes"} if request.param == "disk" else {})
