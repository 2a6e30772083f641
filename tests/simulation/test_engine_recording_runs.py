"""Simulated runs of a storage engine whose replicas replay recordings."""

import pytest

from aegis_replication.simulation import run


@pytest.mark.long
def test_upgraded_run_records_in_both_entry_formats() -> None:
    report = run(3, scenario="engine-recordings")

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert report.faults["recorded_in_format_16"]
    assert report.faults["recorded_in_format_17"]
