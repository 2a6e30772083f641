"""Runs `aegis` inside the test's process and keeps what it printed."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec
import pytest

from aegis_replication import sync
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cli.main import main


class Ran(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def json(self) -> object:
        return msgspec.json.decode(self.out)


Aegis = Callable[..., Ran]


@pytest.fixture
def aegis(capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Aegis:
    for name in ("AEGIS_ENDPOINTS", "AEGIS_OUTPUT", "AEGIS_TIMEOUT", "AEGIS_CONFIG", "AEGIS_DEBUG"):
        monkeypatch.delenv(name, raising=False)

    def run(*words: str) -> Ran:
        capfdbinary.readouterr()
        code = main(words)
        out, err = capfdbinary.readouterr()
        return Ran(code, out.decode(), err.decode())

    return run


@pytest.fixture
def served(aegis: Aegis, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[sync.Client]:
    """An in-memory node of the cluster "orders" that commands connect to. The parameter is its `shards`."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setenv("AEGIS_ENDPOINTS", address)
    monkeypatch.setenv("AEGIS_TIMEOUT", "60")
    with sync.open(listen=address, cluster="orders", shards=getattr(request, "param", None), timeout=60) as db:
        yield db
