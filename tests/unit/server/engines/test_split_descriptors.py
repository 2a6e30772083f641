"""A split demands free descriptors by the number of files that its engine holds open."""

import os
import sys
from contextlib import ExitStack

import pytest

from aegis_replication._base import descriptors

LIMIT = 1024


@pytest.fixture
def lacks(monkeypatch):
    """Return a function that tells whether so many free descriptors are too few."""
    monkeypatch.setattr(descriptors, "descriptor_limit", lambda: LIMIT)
    monkeypatch.setattr(descriptors, "_list_once", lambda _: descriptors.list_open_paths())

    def lacks(free, directory, replicas=1):
        monkeypatch.setattr(descriptors, "_count_once", lambda _: LIMIT - free)
        return bool(descriptors.describe_descriptor_lack(directory, replicas))

    return lacks


@pytest.mark.parametrize(
    ("files", "replicas", "demand"), [(0, 1, 40), (50, 1, 140), (500, 1, 256), (0, 16, 100), (50, 3, 248)]
)
def test_demand_follows_the_open_files_of_the_engine(lacks, monkeypatch, tmp_path, files, replicas, demand):
    root = os.path.realpath(tmp_path)
    paths = files * [os.path.join(root, "engine", "table")] + 100 * [os.path.join(root, "engine-2", "table")]
    monkeypatch.setattr(descriptors, "list_open_paths", lambda: paths)

    assert [lacks(free, tmp_path / "engine", replicas) for free in (demand - 1, demand)] == [True, False]


def test_demand_is_the_highest_if_the_open_files_are_unknown(lacks, monkeypatch, tmp_path):
    monkeypatch.setattr(descriptors, "list_open_paths", lambda: None)

    assert [lacks(free, tmp_path) for free in (255, 256)] == [True, False]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the paths of open files")
def test_open_files_count_also_behind_a_symbolic_link(lacks, tmp_path):
    (tmp_path / "engine").mkdir()
    (link := tmp_path / "link").symlink_to("engine")

    with ExitStack() as stack:
        for _ in range(10):
            stack.enter_context((link / "table").open("wb"))
        assert lacks(59, link)

    assert not lacks(59, link)
