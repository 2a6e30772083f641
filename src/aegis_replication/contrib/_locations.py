"""Keep one client for each location in each process."""

import os
from collections.abc import Callable
from typing import Final

from aegis_replication import sync
from aegis_replication.contrib._grammar import MEMORY, Location, parse
from aegis_replication.errors import ConfigError, InvalidArgument

_clients: Final[dict[tuple[object, ...], sync.Client]] = {}
_handed_out: Final[dict[tuple[object, ...], Location]] = {}  # by the keys of `_clients`

GUARDS: Final[list[Callable[[Location], Location]]] = []
"""The functions that return the location to use in place of a wanted one, or refuse it by raising."""


def client_for(location: str | os.PathLike[str], *, token: str = "") -> sync.Client:
    """Return this process's blocking client for `location`. Equal arguments give the same client, so don't close it.

        db = client_for("/var/lib/shop?value_bytes=4000000")
        db = client_for("aegis://n1:7480,n2:7480?tls_cert=certs/shop.crt")

    A location is a path or URL. Parameters may follow it, as in "?timeout=2&site=staging".

    * A path, or "aegis:///" and an absolute path, opens a shared directory. It takes the settings of a shared `open`:
      `store`, `value_bytes`, `memory_bytes`, `consistency_level`, `shards`, `node_id`, `host`, `zone`, and those of
      RaftConfig that are one value, such as `election_timeout_min`. They apply to all sites of the directory. If a
      name in the path has a "?" and then a "=", use the URL, and write "%3F". On Windows, a URL names the drive:
      "aegis:///C:/shop".
    * "aegis://" or "grpc://" and addresses connect to a cluster. It takes `insecure` of `connect`; and `tls_cert`,
      `tls_key` and `tls_ca`, the files of `Tls`.
    * "memory://" opens a database for tests, which only this process sees, and which ends with it. It takes the
      settings of a directory, and ignores a token.

    Each location also takes `timeout`, `cluster`, `token_file`, which holds a user's token, and `site`. The backends
    keep the sessions, tasks and rate limits of each `site` apart. Your own keys get no prefix.

    In the tests of a project with the Django application, `AEGIS_TEST_LOCATION` replaces `AEGIS_LOCATION` here too.

    `token` is a user's token, instead of `token_file`. The client connects at its first call, and works in all threads
    and after a fork. Raises ConfigError if the location is invalid.
    """
    return client_at(parse(location), token)


def client_at(location: Location, token: str) -> sync.Client:
    """Do as `client_for`, for a parsed location."""
    for guard in GUARDS:
        location = guard(location)
    # A database in memory has no users, and is the only one whose client doesn't survive a fork.
    key = location.place, location.parameters, os.getpid() if location.place == MEMORY else token
    if (client := _clients.get(key)) is None:
        # No lock, which a fork could inherit while it is held. The loser of a race hasn't connected yet.
        made = new_client(location, token)
        if (client := _clients.setdefault(key, made)) is not made:
            made.close()
    _handed_out[key] = location
    return client


def close_clients(location: Location) -> bool:
    """Close and forget the clients for the place of `location`, with any site. Return whether there were any."""
    keys = [key for key, each in _handed_out.copy().items() if location.has_place_of(each)]
    for key in keys:
        _handed_out.pop(key, None)
        if (client := _clients.pop(key, None)) is not None:
            client.close()
    return bool(keys)


def new_client(location: Location, token: str) -> sync.Client:
    """Return a client that hasn't connected yet, and that the caller must close. Raises ConfigError."""
    arguments = location.arguments()
    stored_token = arguments.pop("token_file", "")
    try:
        if location.is_directory:
            return sync.open(location.place, shared=True, token=token or stored_token, **arguments)
        if location.place == MEMORY:
            return sync.open(**arguments)
        files = {name: arguments.pop(f"tls_{name}") for name in ("cert", "key", "ca") if f"tls_{name}" in arguments}
        tls = sync.Tls(**files) if files else None
        return sync.connect(location.place, tls=tls, token=token or stored_token, **arguments)
    except InvalidArgument as error:
        raise ConfigError(f"invalid location: {error}") from None
