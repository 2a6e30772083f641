"""A shared directory's node inherits the settings of processes that still run the previous release."""

from msgspec.structs import replace

from aegis_replication import sync
from aegis_replication._client.sharing.wishes import Wishes
from tests.support.shared_nodes import no_node_left
from tests.support.waiting import HUNG_SECONDS


def test_node_starts_although_an_inherited_setting_was_removed(tmp_path, monkeypatch):
    merge = Wishes.with_settings_of
    inherited = Wishes(raft={"wait_for_all_founders": True})

    with no_node_left(tmp_path / "data") as path, sync.open(path, shared=True, timeout=HUNG_SECONDS) as first:
        first.put("key", "value")
        monkeypatch.setattr(Wishes, "with_settings_of", lambda *both: replace(merge(*both), raft=inherited.raft))

        with sync.open(path, shared=True, timeout=HUNG_SECONDS, value_bytes=2**21) as second:
            assert second.put("large", bytes(2**20 + 1))
