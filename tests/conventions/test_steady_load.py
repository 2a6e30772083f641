"""Tests that the soak test distinguishes a leak from usage that rises and falls with snapshots."""

import runpy
from pathlib import Path

import pytest

TOOL = runpy.run_path(str(Path(__file__).parents[2] / "tools" / "steady_load.py"))
Result, Usage = TOOL["Result"], TOOL["Usage"]
STEADY = [Usage(100 + 8 * (step % 10), 90 + 8 * (step % 10), 30 + step % 3) for step in range(200)]


def test_sawtooth_usage_after_warm_up_is_accepted() -> None:
    assert not list(Result("n1", "aside", [Usage(0, 0, 0)] * 50 + STEADY).failures())


@pytest.mark.parametrize("resource", Usage._fields)
def test_steadily_growing_usage_is_reported_as_leak(resource: str) -> None:
    samples = [each._replace(**{resource: getattr(each, resource) + step / 2}) for step, each in enumerate(STEADY)]

    [failure] = Result("n1", "aside", samples).failures()

    assert failure.startswith(f"n1: {resource} grew")


def test_single_peak_above_disk_limit_is_reported() -> None:
    [failure] = Result("n1", "aside", [*STEADY, Usage(700, 90, 30)]).failures()

    assert "reached 700 MiB" in failure
