"""The settings that decide a cluster's guarantees. They are replicated in the configuration of the home group."""

from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal, TypeAlias, get_args

import msgspec

from aegis_replication.errors import ConfigError
from aegis_replication.state_machine.limits import VALUE_BYTES_HIGHEST, KeyValueLimits

DefaultLevel: TypeAlias = Literal["one", "quorum", "all"]

VALUE_BYTES_LOWEST: Final = 1024
SETTING_NAMES: Final = ("consistency_level", "value_bytes")

CLOCK_DRIFT_MAX: Final = 0.1
"""No node's clock runs more than a tenth too fast or too slow: far more than quartz and its corrections ever do."""

SAFE_LEASE_FRACTION: Final = (1 - CLOCK_DRIFT_MAX) / (1 + CLOCK_DRIFT_MAX)
"""The fraction of `lease_ms` that is safe with the slowest allowed leader clock and the fastest voter clocks."""


class ClusterSettings(msgspec.Struct, frozen=True, gc=False):
    """The default consistency level and the value size limit. None means that a setting was not given."""

    consistency_level: DefaultLevel | None = None
    value_bytes: Annotated[int, msgspec.Meta(ge=VALUE_BYTES_LOWEST, le=VALUE_BYTES_HIGHEST)] | None = None
    version: int = 0  # the number of replicated changes; clients use it to ignore nodes that lag


DEFAULT_SETTINGS: Final = ClusterSettings("quorum", KeyValueLimits().value_bytes)


def checked_settings(consistency_level: DefaultLevel | None, value_bytes: int | None) -> ClusterSettings | None:
    """Return a caller's arguments as settings, or None if both are None. Raises ConfigError for an invalid value."""
    if consistency_level not in (None, *get_args(DefaultLevel)):
        raise ConfigError(f"consistency_level = {consistency_level!r}: give 'one', 'quorum' or 'all'")
    if value_bytes is not None and not (
        type(value_bytes) is int and VALUE_BYTES_LOWEST <= value_bytes <= VALUE_BYTES_HIGHEST
    ):
        raise ConfigError(f"value_bytes = {value_bytes!r}: give {VALUE_BYTES_LOWEST} to {VALUE_BYTES_HIGHEST} (8 MiB)")
    return ClusterSettings(consistency_level, value_bytes) if consistency_level or value_bytes else None


def merged(*layers: ClusterSettings | None) -> ClusterSettings:
    """Return each field from the first of `layers` that sets it."""
    result = ClusterSettings()
    for layer in filter(None, layers):
        result = ClusterSettings(
            result.consistency_level or layer.consistency_level,
            result.value_bytes or layer.value_bytes,
            result.version or layer.version,
        )
    return result


def update_settings(current: ClusterSettings | None, changes: ClusterSettings) -> ClusterSettings | None:
    """Return `current` with `changes` and the next version, or `current` itself if nothing changes."""
    before, after = merged(current), merged(msgspec.structs.replace(changes, version=0), current)
    return current if after == before else msgspec.structs.replace(after, version=before.version + 1)


def adopt_majority_settings(
    current: ClusterSettings | None, explicit: Sequence[ClusterSettings], voters: int
) -> ClusterSettings | None:
    """Return `current`, with each unset value filled in if a majority of `voters` has set it explicitly.

    The majority prevents a single node's setting from becoming the cluster's when that node is elected.
    """
    common: dict[str, Any] = {}
    for name in SETTING_NAMES:
        values = [getattr(each, name) for each in explicit]
        common[name] = next((value for value in values if 2 * values.count(value) > voters), None)
    return update_settings(current, merged(current, ClusterSettings(**common)))
