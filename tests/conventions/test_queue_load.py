"""The queue phase of the soak test reports slow reads, a growing store and wrong reads, but no single outlier."""

import runpy
from pathlib import Path

import pytest

TOOL = runpy.run_path(str(Path(__file__).parents[2] / "tools" / "queue_load.py"))
Result, Sample = TOOL["Result"], TOOL["Sample"]
CALM = Sample(0.3, 0.3, 0.3, 20)
GOOD = Result(CALM, [CALM] * 99 + [Sample(50, 50, 50, 60)], 1, 0)


def test_single_slow_outlier_is_tolerated() -> None:
    assert not list(GOOD.failures())


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"samples": [CALM] * 50 + [CALM._replace(head_ms=2)] * 10 + [CALM] * 40}, "head_ms grew"),
        ({"samples": [CALM] * 90 + [CALM._replace(other_range_ms=2)] * 10}, "other_range_ms grew"),
        ({"samples": [CALM] * 99 + [CALM._replace(store_mib=500)]}, "reached 500 MiB"),
        ({"idle_store_mib": 30}, "kept 30 MiB"),
        ({"wrong_reads": 1}, "oldest jobs"),
    ],
)
def test_each_queue_load_check_can_fail(change: dict, message: str) -> None:
    [failure] = GOOD._replace(**change).failures()

    assert message in failure
