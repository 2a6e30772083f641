"""Starting and stopping a gateway."""

import logging
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final

from aegis_replication._client.client import Client, connect
from aegis_replication._client.rpc.tokens import new_token
from aegis_replication._gateway.api import Api
from aegis_replication._gateway.backend import BackendPool
from aegis_replication._gateway.grpc_front import GrpcFront
from aegis_replication._gateway.json_front import JsonFront
from aegis_replication._gateway.members import member_id
from aegis_replication._gateway.port import Connections
from aegis_replication._gateway.security import PortCredentials
from aegis_replication.errors import ConfigError
from aegis_replication.transport.addresses import is_loopback, is_wildcard, parse_address, with_port
from aegis_replication.transport.listening import take_port
from aegis_replication.transport.reporting import Reporter
from aegis_replication.transport.tls import Tls
from aegis_replication.transport.tls_layer import with_tls

_LOG: Final = logging.getLogger("aegis.gateway")


def make_client_factory(
    addresses: str, *, cluster: str = "", timeout: float = 5.0, tls: Tls | None = None, insecure: bool = False
) -> Callable[[str], Client]:
    """Return a function that makes the client for a caller's token.

    With TLS, anonymous callers get a token of no user. A token overrides a certificate, so they can't inherit any
    rights from the gateway's certificate.
    """
    anonymous = "" if tls is None else new_token()
    return lambda token: connect(
        addresses, cluster=cluster, timeout=timeout, tls=tls, token=token or anonymous, insecure=insecure
    )


@asynccontextmanager
async def serve_etcd(
    make_client: Callable[[str], Client],
    listen: str,
    *,
    advertise: Sequence[str] = (),
    tls: Tls | None = None,
    certificate_tokens: Mapping[str, str] | None = None,
    insecure: bool = False,
) -> AsyncIterator[str]:
    """Run a gateway during the block, and provide its URL. `advertise` names this gateway first, then the others.

    Raises ConfigError if the port would be open to anybody on the network, or if the cluster is sharded.
    """
    needs_protection = not insecure and not is_loopback(parse_address(listen, what="--listen", any_port=True))
    if needs_protection and tls is None:
        raise ConfigError(
            f"--listen {listen}: other machines could connect without TLS: give --listen-cert, listen on 127.0.0.1, "
            "or pass --insecure on a trusted network"
        )
    credentials = None if tls is None else PortCredentials(tls)
    async with AsyncExitStack() as stack:
        port = await take_port(listen, what="--listen")
        stack.callback(port.close)
        scheme = "http" if tls is None else "https"
        urls = list(dict.fromkeys(_url(scheme, each) for each in advertise or [with_port(listen, port.number)]))
        backends = BackendPool(make_client, member_id(urls[0]))
        stack.push_async_callback(backends.close)
        api = Api(backends, urls)
        if not await api.has_users() and needs_protection and tls is not None and tls.client_cert != "require":
            raise ConfigError(
                f"--listen {listen}: with optional certificates and no users, anyone could write: add a user with "
                "`aegis auth`, or omit --listen-client-cert"
            )
        grpc, json = GrpcFront(api, certificate_tokens or {}), JsonFront(api, certificate_tokens or {})
        stack.push_async_callback(json.stop)
        stack.push_async_callback(grpc.stop)
        stack.push_async_callback(backends.close)  # also before the fronts, whose calls may be waiting out an outage
        await grpc.start()
        connections = Connections(grpc.adopt_connection, json.adopt_connection, requires_tls=tls is not None)
        stack.callback(connections.abort)
        stack.callback(port.close)  # again, so that no connection arrives while the fronts stop
        on_refused = partial(Reporter(f"gateway={urls[0]}", time.monotonic, _LOG).log_rate_limited, "strangers")
        await port.serve(with_tls(connections.accept, credentials, on_refused), backlog=1024)
        yield urls[0]


def _url(default_scheme: str, address: str) -> str:
    """Return the URL of a gateway. Raises ConfigError if clients couldn't connect to it."""
    scheme, _, host_and_port = address.strip().rstrip("/").rpartition("://")
    parsed = parse_address(host_and_port, what="--advertise")
    if is_wildcard(parsed.host) or scheme not in ("", "http", "https"):
        raise ConfigError(f"clients can't connect to {address}: give --advertise with this gateway's HOST:PORT")
    return f"{scheme or default_scheme}://{parsed}"
