"""Good and bad certificates for tests of TLS."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from aegis_replication.transport.tls import Tls

pytest.importorskip("cryptography", reason="the extra cert is not installed")

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from aegis_replication.transport.certificates import Authority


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


def external(path: Path, subject: str, issuer: Path | None = None, *, until: int = 2200, extensions=()) -> Path:
    """Write a chain and its key as another tool would. A subject without a unit is an authority; `until` is a year."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string(subject)
    signer, issuer_name, chain, pem = key, name, b"", serialization.Encoding.PEM
    if issuer:
        signer = serialization.load_pem_private_key(issuer.with_suffix(".key").read_bytes(), None)
        issuer_name = x509.load_pem_x509_certificate(issuer.read_bytes()).subject
        chain = issuer.read_bytes() if "OU=" in subject else b""
    validity = (datetime(year, 1, 1, tzinfo=UTC) for year in (2001, until))
    builder = x509.CertificateBuilder(issuer_name, name, key.public_key(), x509.random_serial_number(), *validity)
    for extension in (x509.BasicConstraints("OU=" not in subject, None), *extensions):
        builder = builder.add_extension(extension, critical=False)
    path.write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(pem) + chain)
    secret = path.with_suffix(".key")
    secret.touch(0o600)
    secret.write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    return path
