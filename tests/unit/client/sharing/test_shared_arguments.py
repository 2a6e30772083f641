"""Tests of what `open` refuses with shared=True, before any node starts."""

import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication.errors import ConfigError, InvalidArgument
from tests.support import variants


class Cart(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self) -> None:
        self.total += 1


def test_open_refuses_a_class_within_a_function(tmp_path: Path) -> None:
    class Inner(Cart):
        pass

    with pytest.raises(ConfigError, match="top level of a module"):
        aegis.open(tmp_path, shared=True, machines=[Inner])


@pytest.mark.parametrize("name", ["__main__", "__mp_main__"])
def test_open_refuses_a_class_of_the_main_script(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = ModuleType(name)
    vars(script).update(__file__="script.py", Cart=Cart)
    monkeypatch.setitem(sys.modules, name, script)
    monkeypatch.setattr(Cart, "__module__", name)

    with pytest.raises(ConfigError, match="other than the main script"):
        aegis.open(tmp_path, shared=True, machines=[Cart])


@variants.quick("peer_advertise-127.0.0.1:7480", "config-aegis.toml")
@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(
            (name, "127.0.0.1:7480")
            for name in ("listen", "advertise", "peer_listen", "peer_advertise", "http", "join")
        ),
        ("peers", ["n1", "n2"]),
        ("joins", True),
        ("tls", aegis.Tls("n1.crt")),
        ("config", "aegis.toml"),
    ],
)
def test_open_refuses_the_arguments_of_a_cluster(name: str, value: Any, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=f"^{name} can't be combined with shared=True"):
        aegis.open(tmp_path, shared=True, **{name: value})


def test_open_refuses_to_share_memory() -> None:
    with pytest.raises(ConfigError, match="needs a directory"):
        aegis.open(shared=True)


async def test_closed_shared_database_does_not_start(tmp_path: Path) -> None:
    db = aegis.open(tmp_path, shared=True)
    await db.close()

    with pytest.raises(ConfigError, match="is closed"):
        await db.start()


async def test_shared_database_offers_no_access_to_its_node(tmp_path: Path) -> None:
    db = aegis.open(tmp_path, shared=True)

    for use in (lambda: db.node, db.events):
        with pytest.raises(InvalidArgument, match="shared=True"):
            use()
    with pytest.raises(InvalidArgument, match="shared=True"):
        await db.wait_failed()
