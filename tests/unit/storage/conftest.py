"""What the storage tests share as fixtures."""

import pytest

from tests.support.storage_lab import Lab


@pytest.fixture
def lab() -> Lab:
    """Return a node that was never started."""
    return Lab()
