"""`aegis node start` finishes an overdue snapshot before it exits, so that short runs don't grow its directory."""

import pytest

from aegis_replication import sync


@pytest.mark.long
def test_sigterm_finishes_an_overdue_snapshot(cluster_of, small_segments, tmp_path):
    config = tmp_path / "aegis.toml"
    config.write_text("[raft]\nsnapshot_log_bytes = 65536\n")
    cluster = cluster_of(count=1, changed="slow-snapshots", options=("--config", str(config)))
    cluster.start_and_wait()
    with sync.connect(cluster.url, timeout=60) as db:
        db.put("report", bytes(100_000))

    assert cluster.stop() == {"n1": 0}

    assert len([*cluster.nodes["n1"].directory.rglob("*.snap")]) == 1
