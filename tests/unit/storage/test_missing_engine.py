"""The error for a disk store whose engine, rocksdict, isn't installed."""

from types import SimpleNamespace

import pytest

import aegis_replication as aegis
from aegis_replication._server.node import startup
from aegis_replication.storage._disk_store import opening
from tests.support.disk_extra import real_require_engine

INSTALL = "the disk store needs rocksdict, which is not installed: python -m pip install 'aegis-replication[disk]'"


@pytest.mark.parametrize(
    ("version", "message"),
    [
        ((3, 14, 2), INSTALL),
        ((3, 15, 0), f"{INSTALL}; if rocksdict has no wheel for this Python yet, use Python 3.14"),
    ],
    ids=["3.14", "3.15"],
)
async def test_open_without_rocksdict_says_how_to_get_it_and_creates_nothing(tmp_path, monkeypatch, version, message):
    monkeypatch.setattr(startup, "require_engine", real_require_engine)
    monkeypatch.setattr(opening, "find_spec", lambda name: None)
    monkeypatch.setattr(opening, "sys", SimpleNamespace(version_info=version))

    with pytest.raises(aegis.ConfigError) as raised:
        await aegis.open(tmp_path / "data", store="disk").start()

    assert str(raised.value) == message
    assert not (tmp_path / "data").exists()
