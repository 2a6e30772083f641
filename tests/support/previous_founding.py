"""Lets a test found shards of an SQLiteEngine in entry format 15, as only the previous release does."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest

from aegis_replication._core.sharding import manager
from aegis_replication._server import machines
from aegis_replication.log import FORMAT_PREVIOUS


@contextmanager
def founding_in_previous_format():
    with (
        patch.object(manager, "FOUNDING_FORMAT", FORMAT_PREVIOUS),
        patch.object(machines, "FOUNDING_FORMAT", FORMAT_PREVIOUS),
    ):
        yield


@pytest.fixture
def previous_founding():
    with founding_in_previous_format():
        yield
