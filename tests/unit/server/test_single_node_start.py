"""A single node accepts its first write without waiting for a timer."""

from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication._client.rpc import router, routes

NEVER: dict[str, Any] = {"election_timeout": (50_000, 60_000), "heartbeat_interval": 10_000}  # beyond a call's timeout


@pytest.fixture(autouse=True)
def _no_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (router, routes):
        monkeypatch.setattr(module, "backoff_seconds", lambda *_: 3600.0)


@pytest.mark.long
@pytest.mark.usefixtures("small_segments")
@pytest.mark.parametrize("arguments", [{}, {"store": "disk"}, {"shards": 4}, {"own_thread": True}], ids=str)
async def test_new_and_existing_directory_accept_writes_at_once(tmp_path: Path, arguments: dict[str, Any]) -> None:
    for expected in (1, 2):
        async with aegis.open(tmp_path, **arguments, **NEVER) as db:
            assert await db.increment("starts") == expected


@pytest.mark.parametrize("shards", [None, 2])
async def test_local_cluster_of_one_accepts_writes_at_once(shards: int | None) -> None:
    async with aegis.LocalCluster(1, shards=shards, **NEVER) as cluster:
        assert await cluster.client().increment("starts") == 1
