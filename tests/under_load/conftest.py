"""Fixtures for nodes in virtual time, on either store."""

import pytest

from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401


@pytest.fixture(params=["memory", "disk"])
def store(request, tmp_path, small_segments):
    """Return the arguments of a LocalCluster with one of the stores."""
    return {"seed": 1} | ({"store": "disk", "directory": tmp_path / "nodes"} if request.param == "disk" else {})
