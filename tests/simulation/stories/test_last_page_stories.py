"""Damage to the last page of a busy node's log."""

import pytest

from aegis_replication.simulation import Cluster, DiskSpeed
from aegis_replication.simulation.faults.last_page import check_damage_is_detected, flushed_writes_end


@pytest.mark.parametrize(
    ("aside", "pause_ms"), [(False, 20), (True, 20), (True, 1)], ids=["inline", "background", "back-to-back"]
)
def test_damage_is_detected_although_the_log_was_never_quiet(aside: bool, pause_ms: int) -> None:
    cluster = Cluster(1, flush_aside=aside, speed=DiskSpeed(3.0 if aside else 0.5), segment_bytes=64 * 1024)
    host = cluster.hosts["a"]
    cluster.put("k", "x" * 5000)  # reaches a page that no earlier note covers
    end = flushed_writes_end(host)
    for _ in range(60 // pause_ms):
        cluster.send("k", "later", at="a")
        cluster.run(pause_ms)

    cluster.crash("a", losing="unsynced")

    check_damage_is_detected(host, end)
    assert cluster.faults["last_page_damaged"] == 1
