"""The credentials for TLS: their files, which are loaded again when they change, and what a certificate proves."""

import contextlib
import os
import re
import ssl
import stat
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import msgspec

from aegis_replication.errors import ConfigError
from aegis_replication.ids import NodeId
from aegis_replication.transport.reporting import LOG

AUTHORITY_FILE: Final = "ca.crt"
UNITS: Final = {"node": "aegis-node", "client": "aegis-client"}
"""By role, the organisational unit (OU) in the subject of a certificate."""

NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._@-]{0,63}")
"""The form of the common name (CN) in the subject of a certificate."""

_VERSIONS: Final = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}
_CHOICES: Final = {"mode": ("prefer", "require"), "client_cert": ("optional", "require"), "version_min": (*_VERSIONS,)}
_FILE_BYTES_MAX: Final = 1024 * 1024
_RETRY_SECONDS: Final = 1.0  # between two attempts to load the same unusable files


class Tls(msgspec.Struct, frozen=True):
    """The TLS settings of a node or a client. All files are PEM.

        aegis.connect("aegis://n1:7480", tls=aegis.Tls("certs/alice.crt"))

    * `cert`: the own certificate. A client that shows a token instead gives only `ca`.
    * `key`: the private key; by default the file beside `cert` that ends in .key.
    * `ca`: the certificates of the trusted authorities; by default ca.crt beside `cert`.
    * `mode`: "prefer" also makes and takes plain connections, while a running cluster turns TLS on.
    * `client_cert`: with "optional" a node also takes clients without a certificate.
    * `version_min`: the oldest version of TLS that is spoken.

    Raises ConfigError for settings that can't work.
    """

    cert: str | os.PathLike[str] = ""
    key: str | os.PathLike[str] = ""
    ca: str | os.PathLike[str] = ""
    mode: Literal["prefer", "require"] = "require"
    client_cert: Literal["optional", "require"] = "require"
    version_min: Literal["1.2", "1.3"] = "1.3"

    def __post_init__(self) -> None:
        for name in ("cert", "key", "ca"):
            path = getattr(self, name)
            if not isinstance(path, str | os.PathLike) or re.search("\0|-----BEGIN", str(path)):
                raise ConfigError(f"TLS {name}: give the path of a PEM file, not its content")
        for name, choices in _CHOICES.items():
            if getattr(self, name) not in choices:
                raise ConfigError(f"TLS {name} = {getattr(self, name)!r}: must be {' or '.join(map(repr, choices))}")
        if not self.cert and (self.key or not self.ca):
            raise ConfigError("TLS cert is missing: name a certificate, such as certs/alice.crt; see `aegis cert`")


class Certified(NamedTuple):
    """The name and the role that the other side of a connection has proved with its certificate."""

    name: str
    role: str  # "node" or "client"

    def __str__(self) -> str:
        return f"{self.role} {self.name}"


def read_certified(subject: Iterable[Iterable[tuple[str, str]]]) -> Certified | None:
    """Return the name and role in a certificate's subject, as `ssl` gives it; None unless it has one of each."""
    attributes = [attribute for part in subject for attribute in part]
    names = [value for key, value in attributes if key == "commonName"]
    roles = [role for role, unit in UNITS.items() if ("organizationalUnitName", unit) in attributes]
    return Certified(names[0], roles[0]) if len(names) == len(roles) == 1 and NAME.fullmatch(names[0]) else None


def node_mismatch(certified: Certified | None, node: NodeId = "") -> str:
    """Return why a certificate isn't that of `node`, or of any node if `node` is empty; "" when it is."""
    if certified is None:
        return f"the certificate names no node (CN=NAME, OU={UNITS['node']}): make one with `aegis cert node`"
    if certified.role != "node":
        return f"the certificate is that of {certified}, who can't speak as a node: make one with `aegis cert node`"
    if node and certified.name != node:
        return f"the certificate is that of {certified}, not of {node[:64]!a}: each node needs its own"
    return ""


def ssl_reason(error: ssl.SSLError) -> str:
    """Return OpenSSL's words for an error, without its codes and places in the source."""
    verdict = getattr(error, "verify_message", "")
    return verdict or (getattr(error, "reason", "") or "malformed").lower().replace("_", " ")


class Loaded:
    """The contexts that were made of the files at one moment."""

    __slots__ = ("dialing", "expiries", "for_clients", "for_peers")

    dialing: ssl.SSLContext
    # Only a node has these:
    for_peers: ssl.SSLContext  # demands a certificate
    for_clients: ssl.SSLContext  # verifies a certificate if one is shown
    expiries: dict[str, int]  # Unix seconds, of "node" and of the "authority" that expires first


class Credentials:
    """The authority, certificate and key of one client, or of `node`. Any thread may use them.

    Raises ConfigError when the files can't be used, or if the other nodes would refuse the certificate of `node`.
    """

    __slots__ = ("_ca", "_cert", "_key", "_loaded", "_retry_at", "_stamps", "failure", "node", "tls")

    def __init__(self, tls: Tls, node: NodeId = "") -> None:
        if not isinstance(tls, Tls):
            raise ConfigError(f"tls is a {type(tls).__name__}: give aegis.Tls('certs/NAME.crt'), or None for no TLS")
        if node and not tls.cert:
            raise ConfigError(f"TLS cert is missing: a node needs one; make it with `aegis cert node {node}`")
        self.tls, self.node = tls, node
        self.failure = ""  # why the files as they are now aren't in use; "" when they are
        self._cert = cert = Path(tls.cert).absolute()
        self._key = Path(tls.key or cert.parent / f"{cert.stem}.key").absolute()
        self._ca = Path(tls.ca or cert.parent / AUTHORITY_FILE).absolute()
        self._retry_at = 0.0
        self._stamps = self._read_stamps()
        self._loaded = self._load()

    @property
    def is_required(self) -> bool:
        """Whether plain connections are neither made nor taken."""
        return self.tls.mode == "require"

    def current(self) -> Loaded:
        """Return the credentials for a new connection, loaded again if a file has changed.

        While the files can't be used, such as between the exchange of a key and that of its certificate, the last good
        ones stay in use.
        """
        stamps = self._read_stamps()
        if stamps != self._stamps or (self.failure and time.monotonic() >= self._retry_at):
            self._stamps, self._retry_at = stamps, time.monotonic() + _RETRY_SECONDS
            prefix = f"node={self.node}: " if self.node else ""
            try:
                loaded = self._load()
            except ConfigError as error:
                if str(error) != self.failure:
                    LOG.warning("%skeeps its former certificates: %s", prefix, error)
                self.failure = str(error)
            else:
                if stamps == self._read_stamps():  # otherwise its parts may be of different moments
                    self._loaded, self.failure = loaded, ""
                    LOG.info("%sloaded its certificates again", prefix)
        return self._loaded

    def peer_refusal(self, node: NodeId, certified: Certified | None, *, is_encrypted: bool) -> str:
        """Return why a caller that claims to be `node` gets no connection as a peer; "" if TLS doesn't object."""
        if is_encrypted:
            return node_mismatch(certified, node or "?")
        return "this port requires TLS: start the node with --tls-cert" if self.is_required else ""

    def client_refusal(self, certified: Certified | None, *, is_encrypted: bool) -> str:
        """Return why a caller gets no connection as a client; "" if TLS doesn't object."""
        if certified or not self.is_required:
            return ""
        how = "give --tls-cert, or tls=aegis.Tls(...) in Python"
        if not is_encrypted:
            return f"this port requires TLS: {how}"
        if self.tls.client_cert == "require":
            return (
                f"this port requires a certificate (CN=NAME, OU={UNITS['client']}): {how}. For a token alone, nodes "
                "need --tls-client-cert optional"
            )
        return ""

    def _read_stamps(self) -> list[tuple[int, ...]]:
        """Return values that change whenever one of the files does."""
        stamps: list[tuple[int, ...]] = []
        for path in (self._ca, self._cert, self._key) if self.tls.cert else (self._ca,):
            with contextlib.suppress(OSError):
                found = path.stat()
                stamps.append((found.st_ino, found.st_size, found.st_mode, found.st_mtime_ns, found.st_ctime_ns))
        return stamps

    def _load(self) -> Loaded:
        """Read and check the files. Raises ConfigError when they can't be used."""
        if self.tls.cert:  # OpenSSL reads the files itself, but its errors don't say what is wrong with which
            read_pem(self._cert, "cert")
            read_pem(self._key, "key")
        read_pem(self._ca, "ca")
        loaded = Loaded()
        loaded.dialing = self._make_context(ssl.CERT_REQUIRED, is_server=False)
        if self.node:
            loaded.for_peers = self._make_context(ssl.CERT_REQUIRED, is_server=True)
            loaded.for_clients = self._make_context(ssl.CERT_OPTIONAL, is_server=True)
            own = self._verify_own(loaded)
            authorities = loaded.dialing.get_ca_certs() or [own]
            loaded.expiries = {"node": _expiry(own), "authority": min(map(_expiry, authorities))}
        return loaded

    def _make_context(self, verify_mode: ssl.VerifyMode, *, is_server: bool) -> ssl.SSLContext:
        """Return a context that trusts only the given authorities. Raises ConfigError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # name and role are checked instead, which hold at any address
        context.verify_mode = verify_mode
        context.minimum_version = _VERSIONS[self.tls.version_min]
        context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
        # gRPC demands "h2". The port for HTTP has the same context as that for clients, so its protocol stands first.
        context.set_alpn_protocols(["http/1.1", "h2"] if is_server else ["h2"])
        if is_server:
            context.num_tickets = 0  # a resumed session would not show its certificate again
        elif ssl.OPENSSL_VERSION_INFO < (3, 5):  # later ones offer post-quantum key exchange, which this would turn off
            context.set_ecdh_curve("prime256v1")  # the default, X25519, cost a node four times as much with OpenSSL 3.0
        try:
            context.load_verify_locations(self._ca)
        except OSError:
            raise ConfigError(f"TLS ca {self._ca}: is damaged: copy it again") from None
        try:
            if self.tls.cert:
                context.load_cert_chain(self._cert, self._key, password=b"")  # never ask at the terminal
        except OSError:
            raise ConfigError(
                f"TLS key {self._key}: is not the key of {self._cert}, or one of them is damaged: copy both again"
            ) from None
        return context

    def _verify_own(self, loaded: Loaded) -> dict[str, Any]:
        """Return the node's certificate, verified by a handshake with itself as peers would. Raises ConfigError."""
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        caller, called = loaded.dialing.wrap_bio(back, there), loaded.for_peers.wrap_bio(there, back, server_side=True)
        try:
            for side in (caller, called) * 4:
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLError as error:
            raise ConfigError(
                f"TLS cert {self._cert}: is no valid certificate of a node under the authority {self._ca} "
                f"({ssl_reason(error)}): make one with `aegis cert node {self.node}`"
            ) from None
        own: dict[str, Any] = called.getpeercert() or {}
        if reason := node_mismatch(read_certified(own["subject"]), self.node):
            raise ConfigError(f"TLS cert {self._cert}: {reason}")
        return own


def load_credentials(tls: Tls | None, node: NodeId = "") -> Credentials | None:
    """Return the credentials that `tls` names, for a client or for `node`; None without TLS. Raises ConfigError."""
    return None if tls is None else Credentials(tls, node)


def read_pem(path: Path, what: Literal["ca", "cert", "key"]) -> bytes:
    """Return the content of a PEM file. Raises ConfigError for any other, and for a key that other users can read."""
    place = f"TLS {what} {path}"
    try:
        found = path.stat()
        content = path.read_bytes() if stat.S_ISREG(found.st_mode) and found.st_size <= _FILE_BYTES_MAX else b""
    except OSError as error:
        raise ConfigError(f"{place}: cannot be read ({error.strerror}): check the path; see `aegis cert`") from None
    label = "PRIVATE KEY" if what == "key" else "CERTIFICATE"
    if f"{label}-----".encode() not in content:
        raise ConfigError(f"{place}: is no PEM file with a {label.lower()}: check the path; see `aegis cert`")
    if what == "key" and b"ENCRYPTED" in content:
        raise ConfigError(f"{place}: has a passphrase: remove it with `openssl pkey`")
    if what == "key" and os.name == "posix" and found.st_mode & 0o027:
        raise ConfigError(f"{place}: is open to other users (mode {found.st_mode & 0o777:o}): run `chmod 600` on it")
    return content


def _expiry(certificate: dict[str, Any]) -> int:
    """Return when a certificate, as `ssl` gives it, expires, in Unix seconds."""
    return ssl.cert_time_to_seconds(certificate["notAfter"])
