"""Good and bad certificates for tests of TLS."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from aegis_replication.transport.tls import Tls

pytest.importorskip("cryptography", reason="the extra cert is not installed")

from aegis_replication.certificates import Authority


class Certificates:
    """Issues certificates in `directory`. The settings that it returns all trust the authority there."""

    def __init__(self, directory: Path) -> None:
        self.authority = Authority(directory) if directory.exists() else Authority.create(directory)
        self.ca = self.authority.own.cert

    def good(self, role: str, name: str, **settings: str) -> Tls:
        return Tls(self.authority.issue(role, name, renew=True).cert, **settings)

    def expired(self, role: str, name: str) -> Tls:
        return Tls(self.authority.issue(role, name, renew=True, now=datetime(2001, 1, 1, tzinfo=UTC)).cert)

    def foreign(self, role: str, name: str) -> Tls:
        return Certificates(self.ca.parent / "foreign").good(role, name, ca=self.ca)

    def none(self) -> Tls:
        return Tls(ca=self.ca)
