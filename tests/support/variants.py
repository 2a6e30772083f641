"""Marks for single variants of a parametrized test."""

from typing import Any

import pytest


def long(*values: object) -> list[Any]:
    """Return `values` as parameters that `make test` leaves to `make test-long`."""
    return [pytest.param(value, marks=pytest.mark.long) for value in values]
