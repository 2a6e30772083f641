"""Marks for single variants of a parametrized test."""

from typing import Any

import pytest


def long(*values: object) -> list[Any]:
    """Return `values` as parameters that `make test` leaves to `make test-long`. A tuple is several arguments.

    They also get the mark `variant`, so `make test-long MARKS='long and not variant'` skips them.
    """
    marks = [pytest.mark.long, pytest.mark.variant]
    return [pytest.param(*each if isinstance(each, tuple) else [each], marks=marks) for each in values]
