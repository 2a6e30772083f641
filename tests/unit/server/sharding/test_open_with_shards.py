"""Tests of `open(shards=...)`: invalid settings, and stored settings that override later arguments."""

from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import ConfigError, Sharding
from aegis_replication._server.assembly import make_node
from aegis_replication._server.offline.recovering import read_survivor
from aegis_replication.errors import ChangeRefused, IncompatibleVersion


class Tally(aegis.StateMachine):
    total: int

    def __init__(self) -> None:
        self.total = 0

    @aegis.command
    def add(self) -> None:
        self.total += 1


async def start_and_stop(path: Path, **arguments: Any) -> None:
    async with aegis.open(path, **arguments):
        pass


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"shards": 0}, "shard_count = 0: .* from 1 to 256"),
        ({"shards": 257}, "shard_count = 257: .* from 1 to 256"),
        ({"shards": True}, "shards = True: give a number"),
        ({"shards": Sharding(split_bytes=5)}, "1 KiB to 1 TiB"),
        ({"shards": Sharding(replace_after_ms=5)}, "replace_after_ms = 5: .* from 1000"),
        ({"shards": Sharding(replication_factor=2)}, "is bootstrapped with 1: .* set replication_factor = 1"),
        ({"shards": 2, "state_machine": Tally}, "omit one of them"),
        ({"shards": 2, "zone": "a\nb"}, "zone = .* printable"),
    ],
)
async def test_bad_settings_are_refused_and_leave_no_directory(
    arguments: dict[str, Any], error: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=error):
        await start_and_stop(tmp_path / "data", **arguments)

    assert not (tmp_path / "data").exists()


@pytest.mark.long
async def test_reopening_with_other_shard_settings_keeps_the_stored_ones(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with aegis.open(tmp_path, shards=2, timeout=60) as db:
        await db.put("k", "v")

    for shards in (None, Sharding(shard_count=5, auto_rebalance=False)):
        async with aegis.open(tmp_path, shards=shards, timeout=60) as db:
            assert await db.count() == 1
            assert sorted(db.node.status()["groups"]) == ["0", "2", "3"]

    count, policy = [line for line in caplog.messages if "no effect" in line]
    assert "shard_count = 5 has no effect, because the cluster uses 2" in count
    assert "change it with `aegis shard policy`" in policy


@pytest.mark.long
async def test_unsharded_directory_ignores_sharding_settings(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with aegis.open(tmp_path, timeout=60) as db:
        await db.put("k", "v")
    flags = {"node.data": str(tmp_path), "node.listen": "127.0.0.1:0", "node.peer_listen": "127.0.0.1:0"}

    node = await make_node(aegis.load_config(flags={**flags, "sharding.strategy": "range"}, environment={}))
    await node.start()
    await node.stop()

    assert (list(node.groups.replicas), node.storage.identity.format_version) == ([1], 1)
    assert caplog.text.count("bootstrapped without shards, so the sharding settings have no effect") == 1


@pytest.mark.long
async def test_release_without_sharding_rejects_a_sharded_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start_and_stop(tmp_path, shards=2)

    monkeypatch.setattr("aegis_replication.storage.directory.FORMAT_VERSION", 2)

    with pytest.raises(
        IncompatibleVersion, match="has format 3, but this release supports 1 to 2: open it with a newer release"
    ):
        await start_and_stop(tmp_path)


async def test_single_group_apis_reject_a_sharded_directory(tmp_path: Path) -> None:
    await start_and_stop(tmp_path, shards=2)

    with pytest.raises(ConfigError, match="holds shards"):
        await start_and_stop(tmp_path, state_machine=Tally)
    with pytest.raises(ConfigError, match="holds shards"):
        await aegis.RaftNode(aegis.RaftConfig("n1"), tmp_path).start()
    with pytest.raises(ChangeRefused, match="sharded cluster"):
        read_survivor(tmp_path)
