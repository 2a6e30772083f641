"""Leader discovery and key routing for the load generators."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import msgspec

from aegis_replication._base.ids import DATA_GROUP, GroupId
from aegis_replication._client.rpc.blocking import Connection, ask_status
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import Routes
from aegis_replication._core.protocol.status import GroupStatus, parse_status
from aegis_replication.errors import ConfigError, ProtocolError, Unavailable
from aegis_replication.shard.map import Shard, ShardMap, Strategy
from aegis_replication.transport.tls import Tls


class Leaders(msgspec.Struct, frozen=True):
    """The groups that hold keys, and their leaders. A cluster without shards counts as one shard with all keys."""

    addresses: dict[GroupId, str]  # where clients connect to each group's leader
    strategy: Strategy = "range"
    shards: tuple[Shard, ...] = (Shard(DATA_GROUP),)
    tls_files: tuple[str, str, str] | None = None  # as text, which can be sent to a generator's process
    token: str = ""
    insecure: bool = False  # whether the token may leave this machine without TLS

    @property
    def login(self) -> Login:
        """The credentials for the leaders."""
        return Login(self.token, self.tls, insecure=self.insecure)

    @property
    def tls(self) -> Tls | None:
        """The TLS settings with which the leaders are reached."""
        return Tls(*self.tls_files) if self.tls_files else None

    @property
    def is_sharded(self) -> bool:
        """Whether the cluster has shards."""
        return DATA_GROUP not in self.addresses

    @property
    def first_address(self) -> str:
        """The address of the first group's leader."""
        return self.addresses[self.shards[0].id]

    def shard_map(self) -> ShardMap:
        """Return the map from keys to groups."""
        return ShardMap(self.strategy, self.shards)

    def request_prefix(self, shard: Shard) -> bytes:
        """Return the prefix of each command and query body sent to `shard`."""
        return wire.GENERATION.pack(shard.generation) if self.is_sharded else b""

    def total(self, value_of: Callable[[GroupStatus], int]) -> int:
        """Return the sum of one status field over the leaders of all groups."""
        reports = {
            address: parse_status(ask_status(address, timeout=30.0, tls=self.tls, login=self.login))
            for address in set(self.addresses.values())
        }
        return sum(value_of(reports[at].group(group) or GroupStatus()) for group, at in self.addresses.items())


def find_leaders(endpoints: Iterable[str], tls: Tls | None = None, login: Login | None = None) -> Leaders:
    """Return who leads each group. Raises ConfigError if one of the leaders isn't among `endpoints`."""
    login = login or Login()
    groups: dict[str, dict[GroupId, GroupStatus]] = {endpoint: {} for endpoint in endpoints}
    for endpoint in groups:
        with suppress(Unavailable, ProtocolError):
            groups[endpoint] = parse_status(ask_status(endpoint, tls=tls, login=login)).replicas
    claims = sorted(
        (replica.term, group, endpoint)
        for endpoint, replicas in groups.items()
        for group, replica in replicas.items()
        if replica.is_leader
    )
    addresses = {group: endpoint for _, group, endpoint in claims}  # the highest term counts
    files = (str(tls.cert), str(tls.key), str(tls.ca)) if tls else None
    access: dict[str, Any] = {"tls_files": files, "token": login.token, "insecure": login.allows_remote_hosts}
    if DATA_GROUP in addresses:
        return Leaders({DATA_GROUP: addresses[DATA_GROUP]}, **access)
    routes = _fetch_shard_map(addresses[min(addresses)], tls, login) if addresses else None
    if routes is None or any(shard.id not in addresses for shard in routes.shards):
        whose = " of some shards" if addresses else ""
        raise ConfigError(f"no leader{whose} among {', '.join(groups)}: give the endpoints of all nodes")
    leading = {shard.id: addresses[shard.id] for shard in routes.shards}
    return Leaders(leading, routes.strategy, tuple(routes.shards), **access)


def _fetch_shard_map(address: str, tls: Tls | None, login: Login) -> Routes | None:
    """Return the shard map of the node at `address`; None if it knows none yet."""
    with Connection(address, tls=tls, login=login) as connection:
        status, answer = connection.ask(wire.ROUTES)
    return msgspec.convert(answer, Routes) if status == wire.OK else None
