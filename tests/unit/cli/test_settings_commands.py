"""The commands that change cluster settings and the replication factor."""

import os

import pytest

from aegis_replication import sync
from aegis_replication.cli import exit_codes
from tests.support import variants


@variants.quick("2")
@pytest.mark.usefixtures("small_segments")
@pytest.mark.parametrize("served", [None, 2], indirect=True)
def test_settings_apply_to_open_connections_and_survive_a_restore(aegis, served, tmp_path):
    wanted = {"consistency_level": "all", "value_bytes": 3 * 2**20}
    with sync.connect(os.environ["AEGIS_ENDPOINTS"], timeout=60) as db:
        db.put("k", "v")

        assert not aegis("cluster", "settings", "--consistency-level", "all", "--value-bytes", "3MiB").code

        assert db.count() == 1
        db.put("k", bytes(3 * 2**20), consistency="quorum")
        db.delete("k", consistency="quorum")
    assert aegis("cluster", "settings", "-o", "json").json == wanted
    assert aegis("status", "-o", "json").json["differences"] == []
    served.backup(tmp_path / "backup")
    sync.restore(tmp_path / "backup", tmp_path / "new", cluster="restored")
    with sync.open(tmp_path / "new") as restored:
        status = restored.status()[0].report
    assert (status["cluster"], status["cluster_settings"]) == ("restored", wanted)


@pytest.mark.parametrize("served", [2], indirect=True)
def test_policy_rejects_a_replication_factor_above_the_node_count(aegis, served):
    assert aegis("shard", "policy", "--replication-factor", "2").code == exit_codes.CONFLICT
    assert "only to --replication-factor" in aegis("shard", "policy", "--split-bytes", "0", "--dry-run").err
    assert "tolerates no node failure" in aegis("shard", "policy", "--replication-factor", "1").err
    assert aegis("shard", "policy", "-o", "json").json["replication_factor"] == 1
