"""Marks for single variants of a parametrized test."""

from typing import Any

import pytest


def long(*values: object) -> list[Any]:
    """Return `values` as parameters that `make test` leaves to `make test-long`. A tuple is several arguments."""
    return [pytest.param(*each if isinstance(each, tuple) else [each], marks=pytest.mark.long) for each in values]
