"""A node's shard settings, from its configuration or from arguments, and their validation."""

import socket
from typing import Any, Final, Literal, TypeAlias

import msgspec

from aegis_replication._base.arguments import as_whole_number
from aegis_replication.errors import ConfigError
from aegis_replication.shard.catalog import (
    BUSY_REQUESTS_MAX,
    REPLACE_AFTER_MS_MIN,
    SHARDS_MAX,
    SPLIT_BYTES_MAX,
    SPLIT_BYTES_MIN,
    Sharding,
)
from aegis_replication.shard.map import STRATEGIES
from aegis_replication.shard.planning import Site

FACTOR_MAX: Final = 99
LABEL_CHARACTERS_MAX: Final = 255
REPLACE_AFTER_MS_MAX: Final = 365 * 24 * 3600 * 1000

ShardCount: TypeAlias = int | Literal["auto"]
"""The minimum number of shards, or "auto" to let the cluster choose."""


class ShardSettings(msgspec.Struct, frozen=True):
    """The shard settings that a node was started with. After bootstrap, the catalog takes precedence."""

    given: dict[str, Any] = {}  # those of `settings_of` that were set; empty: shards weren't asked for
    site: Site = Site()
    is_implied: bool = False  # whether the node's engine has `shard_by`, which asks for one shard that can split

    @property
    def sharding(self) -> Sharding | None:
        """The given settings with defaults for the others; None if shards weren't asked for."""
        if self.is_implied:
            return sharding_of({"shard_count": "auto" if self.given.get("adaptive", True) else 1} | self.given)
        return sharding_of(self.given) if self.given else None

    def check_values(self) -> None:
        """Raise ConfigError if a setting is invalid."""
        sharding = sharding_of(self.given)
        if sharding.strategy not in STRATEGIES:
            raise ConfigError(f"strategy = {sharding.strategy!r}: give 'hash' or 'range'")
        split_bytes = sharding.split_bytes
        if type(split_bytes) is not int or (split_bytes and not SPLIT_BYTES_MIN <= split_bytes <= SPLIT_BYTES_MAX):
            raise ConfigError(
                f"split_bytes = {split_bytes!r}: give a size in bytes from 1 KiB to 1 TiB, or 0 to disable automatic "
                "splits"
            )
        for name in ("auto_rebalance", "adaptive"):
            if type(self.given.get(name, True)) is not bool:
                raise ConfigError(f"{name} = {self.given[name]!r}: give True or False")
        if sharding.auto and sharding.adaptive is False:
            raise ConfigError("adaptive = false: an automatic number of shards is always adaptive: give a number")
        for name, least, most in (
            ("shard_count", 1, SHARDS_MAX),
            ("replication_factor", 1, FACTOR_MAX),
            ("replace_after_ms", REPLACE_AFTER_MS_MIN, REPLACE_AFTER_MS_MAX),
            ("busy_requests", 1, BUSY_REQUESTS_MAX),
        ):
            value, usual = getattr(sharding, name), getattr(Sharding(), name)
            if type(value) is not int or not least <= value <= most:
                raise ConfigError(f"{name} = {value!r}: must be a whole number from {least} to {most}; try {usual}")

    def check_initial_voters(self, founders: int) -> None:
        """Raise ConfigError unless the given number of initial voters can bootstrap with these settings.

        The default replication factor is always accepted: shards get their remaining replicas when nodes join.
        """
        self.check_values()
        if (factor := self.given.get("replication_factor", 1)) > founders:
            raise ConfigError(
                f"replication_factor = {factor} needs {factor} nodes, but the cluster is bootstrapped with "
                f"{founders}: bootstrap it with more nodes, set replication_factor = {founders}, or set only the "
                f"number of shards, which then get {Sharding().replication_factor} replicas as nodes join"
            )

    def differences(self, in_force: Sharding) -> list[str]:
        """Return a warning for each given setting that isn't the one in the cluster's catalog."""
        warnings, used = [], settings_of(in_force) | {"adaptive": in_force.is_adaptive}
        for name, value in self.given.items():
            is_fixed = name in ("strategy", "shard_count") and "auto" not in (value, used[name])
            if is_fixed and name == "shard_count" and in_force.strategy == "range":
                warnings += self.range_warnings(in_force)
            elif value != used[name]:
                advice = "change it with `aegis shard policy`, or correct this node's setting"
                if is_fixed:
                    advice = (
                        "it was fixed when the cluster was bootstrapped; correct this node's setting (see `aegis "
                        "shard policy`)"
                    )
                warnings.append(f"{name} = {value} has no effect, because the cluster uses {used[name]}: {advice}")
        return warnings

    def range_warnings(self, sharding: Sharding | None) -> list[str]:
        """Return a warning if `sharding` is by range and several shards were asked for."""
        if sharding and sharding.strategy == "range" and self.given.get("shard_count", 1) not in (1, "auto"):
            return ["shard_count has no effect: a cluster that is sharded by range starts with one shard"]
        return []


def site_of(host: str, zone: str) -> Site:
    """Return a node's Site; `host` defaults to the host name. Raises ConfigError for an invalid label."""
    for name, label in (("host", host), ("zone", zone)):
        if not (type(label) is str and label.isprintable() and len(label) <= LABEL_CHARACTERS_MAX):
            raise ConfigError(f"{name} = {label!r}: give a name of up to {LABEL_CHARACTERS_MAX} printable characters")
    return Site(host or socket.gethostname(), zone)


def settings_of(sharding: Sharding) -> dict[str, Any]:
    """Return the fields of `sharding` as a configuration has them: `auto` is a `shard_count` of "auto"."""
    fields = msgspec.structs.asdict(sharding)
    if sharding.adaptive is None:
        del fields["adaptive"]
    return fields | {"shard_count": "auto"} if fields.pop("auto") else fields


def sharding_of(given: dict[str, Any]) -> Sharding:
    """Return the Sharding that has the `given` settings. This is the inverse of `settings_of`."""
    return Sharding(**given | {"shard_count": 1, "auto": True} if given.get("shard_count") == "auto" else given)


def sharding_fields(shards: ShardCount | Sharding) -> dict[str, Any]:
    """Return the settings that the argument `shards` gives. Raises ConfigError for an invalid value."""
    if isinstance(shards, Sharding):
        given = settings_of(shards)
        if shards.strategy == "range" and given["shard_count"] == Sharding().shard_count:
            del given["shard_count"]  # the default deserves no warning
    elif (count := shards if shards == "auto" else as_whole_number(shards)) is not None:
        given = {"shard_count": count}
    else:
        raise ConfigError(f"shards = {shards!r}: give a number such as 16, 'auto' or aegis.Sharding(...), or omit it")
    ShardSettings(given).check_values()
    return given


def requested_sharding(
    shards: ShardCount | Sharding | None, strategy: str | None, factor: int | None = None
) -> Sharding:
    """Return the settings with which existing data is sharded, by default "auto". Raises ConfigError."""
    given = sharding_fields("auto" if shards is None else shards)
    given |= {
        key: value for key, value in (("strategy", strategy), ("replication_factor", factor)) if value is not None
    }
    settings, sharding = ShardSettings(given), sharding_of(given)
    settings.check_values()
    if settings.range_warnings(sharding):
        raise ConfigError(
            "range sharding starts with one shard, which splits as it grows: omit the number of shards. To get several "
            "sooner, run `aegis shard split 2 --at KEY` or `Cluster.split` afterwards"
        )
    return sharding.for_new_cluster()
