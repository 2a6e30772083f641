"""The TLS of the gateway's port, and the token under which a caller acts."""

import asyncio
import ssl
from collections.abc import Mapping
from pathlib import Path

from aegis_replication._client.rpc.tokens import read_token
from aegis_replication.errors import ConfigError
from aegis_replication.transport.tls import Credentials, Loaded


class PortCredentials(Credentials):
    """The gateway's server certificate. Unlike a node's, it may have any subject."""

    def _load(self) -> Loaded:
        """Read the files. Raises ConfigError if they can't be used."""
        verify_mode = ssl.CERT_REQUIRED if self.tls.client_cert == "require" else ssl.CERT_OPTIONAL
        context = self._make_context(verify_mode, is_server=True)
        context.set_alpn_protocols(["http/1.1", "h2"])  # curl offers both and wants JSON; gRPC offers only h2
        loaded = Loaded()
        loaded.accepting = {"clients": context}
        return loaded


def read_certificate_tokens(directory: Path) -> dict[str, str]:
    """Return the tokens in the files NAME.token of a directory, by name. Raises ConfigError."""
    tokens = {path.stem: read_token(str(path), f"--cert-tokens {path}") for path in directory.glob("*.token")}
    if not tokens:
        raise ConfigError(f"--cert-tokens {directory}: no tokens: add a file NAME.token for each certificate's name")
    return tokens


def token_of(shown: str, connection: asyncio.BaseTransport, certificate_tokens: Mapping[str, str]) -> str:
    """Return the token that a caller has `shown`, else the token for its verified certificate, else ""."""
    if shown or not certificate_tokens:
        return shown.removeprefix("Bearer ")
    subject = (connection.get_extra_info("peercert") or {}).get("subject", ())
    names = [value for part in subject for key, value in part if key == "commonName"]
    return certificate_tokens.get(names[0], "") if len(names) == 1 else ""
