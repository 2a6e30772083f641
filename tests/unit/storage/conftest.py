"""Shared fixtures of the storage tests."""

import pytest

from tests.support.storage_lab import Lab


@pytest.fixture
def lab() -> Lab:
    """Return a node that was never started."""
    return Lab()
