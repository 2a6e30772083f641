"""A cluster's own certificate authority in a directory, and the certificates that it issues to nodes and clients."""

import contextlib
import os
import re
import secrets
import shutil
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Literal, NamedTuple, Self

from aegis_replication._base.ids import parse_node_id
from aegis_replication._base.system.files import sync_with_metadata
from aegis_replication._base.system.key_files import copy_access
from aegis_replication._base.system.private_files import make_private_directory
from aegis_replication.errors import ConfigError, InvalidArgument, StorageError
from aegis_replication.transport.credential_files import read_pem
from aegis_replication.transport.reporting import LOG
from aegis_replication.transport.tls import AUTHORITY_FILE, NAME, NAME_RULE, UNITS, Credentials, Tls, ssl_reason

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec, rsa
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ModuleNotFoundError:
    raise ConfigError(
        "cryptography, which is needed to create certificates, is not installed: python -m pip install "
        "'aegis-replication[cert]'"
    ) from None

Role = Literal["node", "client"]

_LIFETIME_DAYS_MAX: Final = 36_500
_CLOCK_SKEW: Final = timedelta(hours=1)  # a certificate is valid so much earlier, for machines whose clocks are behind
_LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
_HOST_PATTERN: Final = re.compile(r"(\*\.)?[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*")


class Issued(NamedTuple):
    """A certificate, and the files that hold it and its key."""

    name: str
    role: str  # "authority", "node" or "client"
    cert: Path
    key: Path
    expires: datetime

    def row(self) -> dict[str, str]:
        """Return the fields as text, for printing."""
        return {**self._asdict(), "cert": str(self.cert), "key": str(self.key), "expires": self.expires.isoformat()}


class Authority:
    """The authority whose ca.crt and ca.key are in `directory`. Raises ConfigError when they can't be used."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self.directory = Path(directory)
        cert = self.directory / AUTHORITY_FILE
        key = cert.with_suffix(".key")
        if not os.path.lexists(key):
            raise ConfigError(f"{key} is missing: give the directory of the CA, or create one with `aegis cert init`")
        cert_pem, key_pem = read_pem(cert, "ca"), read_pem(key, "key")
        try:
            private = serialization.load_pem_private_key(key_pem, None)
            trusted = x509.load_pem_x509_certificates(cert_pem)  # several, while one authority replaces another
        except ValueError:
            raise ConfigError(f"{cert} or {key} is damaged: copy both again") from None
        own = [each for each in trusted if each.public_key() == private.public_key()]
        if not own or not isinstance(private, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
            raise ConfigError(f"{key} is not the EC or RSA key of a certificate in {cert}: copy both again")
        own.sort(key=lambda each: each.not_valid_after_utc, reverse=True)  # it may have been extended with the same key
        self._key, self._subject = private, own[0].subject
        self._key_identifier = _key_identifier(own[0])
        self.own = Issued("ca", "authority", cert, key, own[0].not_valid_after_utc)

    @classmethod
    def create(cls, directory: str | os.PathLike[str], *, days: int = 3650) -> Self:
        """Make a new authority in `directory`. Raises InvalidArgument if there is one, and StorageError."""
        cert = Path(directory, AUTHORITY_FILE)
        if os.path.lexists(cert) or os.path.lexists(cert.with_suffix(".key")):
            raise InvalidArgument(f"{directory} already holds a CA: use it, or give another directory")
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.fromtimestamp(time.time(), UTC)
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"aegis authority {secrets.token_hex(4)}")])
        builder = _certificate_builder(subject, key, now, now + _lifetime(days), is_authority=True).issuer_name(subject)
        _save_certificate(cert, builder.sign(key, hashes.SHA256()), key)
        return cls(directory)

    def check_name(self, role: Role, name: str, *, renew: bool = False) -> Path:
        """Return the path for the certificate of `name`. Raises InvalidArgument if the name is bad or taken."""
        if role == "node":
            parse_node_id(name)
        if not NAME.fullmatch(name) or name.lower() == "ca":
            raise InvalidArgument(f"name {name!r}: use {NAME_RULE}, and not 'ca'")
        cert = self.directory / f"{name}.crt"
        if not renew and (os.path.lexists(cert) or os.path.lexists(cert.with_suffix(".key"))):
            raise InvalidArgument(f"{cert} or its key already exists: use --renew to replace both")
        if (former := _read_existing_certificate(cert)) and former.subject != _subject(role, name):
            raise InvalidArgument(f"{cert} is not the certificate of {role} {name}: choose another name, or delete it")
        return cert

    def issue(
        self,
        role: Role,
        name: str,
        *,
        hosts: Sequence[str] = (),
        days: int = 365,
        renew: bool = False,
        now: datetime | None = None,
    ) -> Issued:
        """Write a new key and its certificate as NAME.key and NAME.crt, valid for `days` from `now`.

        `hosts` are a node's names and IP addresses for HTTPS clients, beside loopback. `renew` replaces existing files,
        and keeps their hosts unless others are given. Unless `now` is given, the certificate is verified before it
        is saved. Raises InvalidArgument, ConfigError or StorageError.
        """
        verify = None if now else partial(self._verify, role)
        cert, now = self.check_name(role, name, renew=renew), now or datetime.fromtimestamp(time.time(), UTC)
        if self.own.expires <= now:
            raise ConfigError(f"{self.own.cert} has expired: create a new CA with `aegis cert init`")
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _certificate_builder(_subject(role, name), key, now, min(now + _lifetime(days), self.own.expires))
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if role == "node":
            purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)
            builder = builder.add_extension(_alternative_names(hosts, _read_existing_certificate(cert)), critical=False)
        certificate = (
            builder.issuer_name(self._subject)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(self._key_identifier, critical=False)
            .sign(self._key, hashes.SHA256())
        )
        _save_certificate(cert, certificate, key, verify)
        return Issued(name, role, cert, cert.with_suffix(".key"), certificate.not_valid_after_utc)

    def _verify(self, role: Role, cert: Path) -> None:
        """If nodes that trust this authority would refuse the certificate at `cert`, raise ConfigError."""
        try:
            Credentials(Tls(cert, ca=self.own.cert)).verify_chain(as_server=role == "node")
        except ssl.SSLError as error:
            raise ConfigError(
                f"{self.own.cert} can't issue a valid {role} certificate ({ssl_reason(error)}): check its "
                "constraints, or create another CA with `aegis cert init`"
            ) from None


def _key_identifier(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """Return the identifier of the issuer's key. Tools compute it differently, so it is copied (RFC 5280 §4.2.1.2)."""
    try:
        identifier = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        identifier = x509.SubjectKeyIdentifier.from_public_key(issuer.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)


def _lifetime(days: int) -> timedelta:
    """Return `days` as a duration. Raises InvalidArgument when it is out of range."""
    if not 1 <= days <= _LIFETIME_DAYS_MAX:
        raise InvalidArgument(f"days = {days}: give 1 to {_LIFETIME_DAYS_MAX}, such as 365")
    return timedelta(days=days)


def _subject(role: Role, name: str) -> x509.Name:
    """Return the subject that states a role and a name."""
    unit = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, UNITS[role])
    return x509.Name([unit, x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _certificate_builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime, end: datetime, *, is_authority: bool = False
) -> x509.CertificateBuilder:
    """Return a builder with the fields that all certificates have."""
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(is_authority, 0 if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _alternative_names(hosts: Sequence[str], former: x509.Certificate | None) -> x509.SubjectAlternativeName:
    """Return the host names for a node's certificate; without `hosts`, those of the `former` one are kept."""
    names: list[x509.GeneralName] = []
    for host in (*_LOOPBACK_HOSTS, *hosts):
        try:
            names.append(x509.IPAddress(ip_address(host)))
        except ValueError:
            if not _HOST_PATTERN.fullmatch(host):
                raise InvalidArgument(f"host {host!r}: give a host name or an IP address, without a port") from None
            names.append(x509.DNSName(host))
    if former and not hosts:
        with contextlib.suppress(x509.ExtensionNotFound):
            names += former.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return x509.SubjectAlternativeName(dict.fromkeys(names))


def _read_existing_certificate(path: Path) -> x509.Certificate | None:
    """Return the certificate at `path`; None if there is none that can be read."""
    try:
        return x509.load_pem_x509_certificate(read_pem(path, "cert"))
    except ConfigError, ValueError:
        return None


def _copy_access(former: Path, new: Path) -> None:
    """Give `new` the owner, group, mode and ACL of `former`, if that exists. An exposed key's mode is not copied."""
    if not os.path.isfile(former):
        return
    try:
        copy_access(former, new, is_secret=former.suffix == ".key")
    except OSError as error:
        LOG.warning(
            "%s: cannot keep its owner, group and mode (%s): make sure that its user can still read it",
            former,
            error.strerror,
        )


def _save_certificate(
    path: Path,
    certificate: x509.Certificate,
    key: ec.EllipticCurvePrivateKey,
    verify: Callable[[Path], None] | None = None,
) -> None:
    """Write a certificate and its key. New files are private. Nothing is replaced before `verify` has passed."""
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    files = {path.with_suffix(".key"): secret, path: certificate.public_bytes(pem)}
    try:
        with suppress(FileExistsError):
            path.parent.parent.mkdir(parents=True)
        with suppress(FileExistsError):
            make_private_directory(str(path.parent))
        with ExitStack() as cleanup:
            make_private_directory(aside := str(path.parent / f"tmp{os.urandom(6).hex()}"))
            cleanup.callback(shutil.rmtree, aside)
            for target, content in files.items():
                with Path(aside, target.name).open("wb") as file:
                    Path(file.name).chmod(0o600)
                    _copy_access(target, Path(file.name))  # before the write, because it also copies the times
                    file.write(content)
                    file.flush()
                    sync_with_metadata(file.fileno())
            if verify:
                verify(Path(aside, path.name))
            for target in files:
                Path(aside, target.name).replace(target)
    except OSError as error:
        raise StorageError(f"{path}: cannot be written ({error.strerror}): give another directory") from None
