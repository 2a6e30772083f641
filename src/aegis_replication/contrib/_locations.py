"""Parse a location, and keep one client for it in each process."""

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from aegis_replication import sync
from aegis_replication.errors import ConfigError, InvalidArgument

MEMORY: Final = "memory://"

_FORMS: Final = "give a directory, or a URL such as 'aegis:///var/lib/shop' or 'aegis://n1:7480,n2:7480'"
_BOOLEANS: Final = {"true": True, "false": False}

Readers = Mapping[str, Callable[[str], Any]]

_DIRECTORY_PARAMETERS: Final[Readers] = {"timeout": float, "store": str, "memory_bytes": int, "format_highest": int}
_CLUSTER_PARAMETERS: Final[Readers] = {
    "timeout": float,
    "cluster": str,
    "tls_cert": str,
    "tls_key": str,
    "tls_ca": str,
    "token_file": lambda path: Path(path).read_text(encoding="utf-8-sig").strip(),
    "insecure": lambda text: _BOOLEANS[text.lower()],
}

_clients: Final[dict[tuple[str, str, int], sync.Client]] = {}


def client_for(location: str | os.PathLike[str], *, token: str = "") -> sync.Client:
    """Return this process's blocking client for `location`. Equal arguments give the same client, so don't close it.

        db = client_for("/var/lib/shop")
        db = client_for("aegis://n1:7480,n2:7480?tls_cert=certs/shop.crt")

    * A path, or "aegis:///" and an absolute path, opens a shared directory. The URL takes the parameters `timeout`,
      `store`, `memory_bytes` and `format_highest` of `open`.
    * "aegis://" or "grpc://" and addresses connect to a cluster. The URL takes `timeout`, `cluster` and `insecure` of
      `connect`; `tls_cert`, `tls_key` and `tls_ca`, the files of `Tls`; and `token_file`, which holds a user's token.
    * "memory://" opens a database for tests, which only this process sees, and which ends with it.

    `token` is a user's token, instead of `token_file`. The client connects at its first call, and works in all threads
    and after a fork. Raises ConfigError if the location is invalid.
    """
    text: object = os.fspath(location) if isinstance(location, os.PathLike) else location
    if not isinstance(text, str) or not text:
        raise ConfigError(f"the location is {location!r}: {_FORMS}")
    # A database in memory is the only one whose client doesn't survive a fork.
    key = text, token, os.getpid() if text == MEMORY else 0
    if (client := _clients.get(key)) is None:
        # No lock, which a fork could inherit while it is held. The loser of a race hasn't connected yet.
        made = _new_client(text, token)
        if (client := _clients.setdefault(key, made)) is not made:
            made.close()
    return client


def directory_of(location: str) -> str | None:
    """Return the directory that `location` names; None for a cluster or for memory."""
    if "://" not in location:
        return location
    scheme, _, rest = location.partition("?")[0].partition("://")
    return unquote(rest) if scheme == "aegis" and rest.startswith("/") else None


def _new_client(location: str, token: str) -> sync.Client:
    """Return a client that hasn't connected yet. Raises ConfigError."""
    if location == MEMORY:
        return sync.open()
    place, _, query = location.partition("?") if "://" in location else (location, "", "")
    try:
        if (directory := directory_of(location)) is None:
            return _connect(place, _parameters(query, _CLUSTER_PARAMETERS), token)
        if ":" in directory.partition("/")[0]:
            raise ConfigError(f"the location is neither a URL nor a plain path: {_FORMS}")
        return sync.open(
            os.path.expanduser(directory), shared=True, token=token, **_parameters(query, _DIRECTORY_PARAMETERS)
        )
    except InvalidArgument as error:
        raise ConfigError(f"invalid location: {error}") from None


def _connect(addresses: str, parameters: dict[str, Any], token: str) -> sync.Client:
    """Return a client of the cluster at `addresses`, with the `parameters` of its URL."""
    files = {name: parameters.pop(f"tls_{name}") for name in ("cert", "key", "ca") if f"tls_{name}" in parameters}
    stored_token = parameters.pop("token_file", "")
    return sync.connect(addresses, tls=sync.Tls(**files) if files else None, token=token or stored_token, **parameters)


def _parameters(query: str, readers: Readers) -> dict[str, Any]:
    """Return the parameters in a URL's `query`. Errors quote no value, which might be a misplaced token."""
    found = {}
    for pair in filter(None, query.split("&")):
        name, _, text = pair.partition("=")
        if name not in readers:
            raise ConfigError(f"the location has the unknown parameter {name[:12]!r}: use one of {', '.join(readers)}")
        try:
            found[name] = readers[name](unquote(text))
        except OSError as error:
            raise ConfigError(f"the location's {name} can't be read: {error.strerror}") from None
        except (ValueError, KeyError):
            raise ConfigError(f"the location's {name} is invalid: see the documentation of client_for") from None
    return found
