"""Compare the settings that nodes report."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from aegis_replication._core.consensus.cluster_settings import SETTING_NAMES
from aegis_replication._core.protocol.status import StatusReport
from aegis_replication.log import FORMAT_COORDINATION

_TIMEOUT_SETTINGS = ("election_timeout_min", "election_timeout_max", "heartbeat_interval")
_HEARTBEATS_PER_TIMEOUT = 3


def setting_differences(reports: Sequence[StatusReport], leader: str | None) -> Iterator[str]:
    """Yield a message for each node setting that differs from the cluster's, and for unequal timeouts or stores."""
    reporting = {report.node: report for report in reports if report.settings}
    settings = {name: report.settings for name, report in reporting.items()}
    if any(report.home.format >= FORMAT_COORDINATION for report in reporting.values()):
        yield from _cluster_differences(reporting, leader)
    else:  # the cluster has no settings yet, and the nodes must keep theirs
        yield from _mutual_differences(settings, SETTING_NAMES, "{}")
    yield from _mutual_differences(settings, _TIMEOUT_SETTINGS, "{:g} ms")
    yield from _heartbeat_warnings(settings)
    stores = {report.node: {"store": report.disk.store} for report in reports if report.groups}
    for text in _mutual_differences(stores, ["store"], "{}"):
        yield f"{text}. The memory store must fit its data in memory: restart those nodes with --store disk"


def _cluster_differences(reporting: Mapping[str, StatusReport], leader: str | None) -> Iterator[str]:
    """Yield a message for each node setting that differs from the leader's copy of the cluster settings."""
    for name, report in reporting.items():
        for key, value in reporting.get(leader or name, report).cluster_settings.items():
            if (own := report.settings.get(key, value)) != value:
                advice = "remove the setting from the node, or see aegis cluster settings"
                if own == report.cluster_settings[key]:
                    advice = "the node has not received the change yet"
                yield f"{name} uses {key} = {own}, but the cluster uses {value}: {advice}"


def _mutual_differences(settings: Mapping[str, Mapping[str, Any]], keys: Sequence[str], template: str) -> Iterator[str]:
    """Yield a message for each of `keys` on which the nodes disagree. `template` formats a value."""
    for key in keys:
        by_value: dict[str, list[str]] = {}
        for name, own in settings.items():
            by_value.setdefault(template.format(own[key]), []).append(name)
        if len(by_value) > 1:
            yield f"{key} differs: " + "; ".join(f"{value} on {', '.join(names)}" for value, names in by_value.items())


def _heartbeat_warnings(settings: Mapping[str, Mapping[str, float]]) -> Iterator[str]:
    """Yield a warning for each node whose election timeout is too short for another node's heartbeats."""
    longest_ms = max((own["heartbeat_interval"] for own in settings.values()), default=0.0)
    needed_ms = _HEARTBEATS_PER_TIMEOUT * longest_ms
    for name, own in settings.items():
        if own["heartbeat_interval"] < longest_ms and own["election_timeout_min"] < needed_ms:
            yield f"{name} may start needless elections: raise its election_timeout_min to {needed_ms:g} ms or more"
