"""Compare the settings that nodes report, for `aegis status`."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

_TIMEOUTS = ("election_timeout_min", "election_timeout_max", "heartbeat_interval")
_HEARTBEATS_PER_TIMEOUT = 3


def setting_differences(nodes: Sequence[Mapping[str, Any]], leader: str | None) -> Iterator[str]:
    """Yield a message for each node setting that differs from the cluster's, and for timeouts that differ."""
    reporting = {node["node"]: node for node in nodes if "settings" in node}
    for name, node in reporting.items():
        for key, value in reporting.get(leader, node)["cluster_settings"].items():
            if (own := node["settings"].get(key, value)) != value:
                advice = "remove the node's own setting, or see aegis cluster settings"
                if own == node["cluster_settings"][key]:
                    advice = "the node has not received the change yet"
                yield f"{name} uses {key} = {own}, the cluster {value}: {advice}"
    yield from _timeout_differences({name: node["settings"] for name, node in reporting.items()})


def _timeout_differences(settings: Mapping[str, Mapping[str, float]]) -> Iterator[str]:
    """Yield a message for each timeout that differs, and for each node that another's heartbeats are too rare for."""
    for key in _TIMEOUTS:
        by_value: dict[float, list[str]] = {}
        for name, own in settings.items():
            by_value.setdefault(own[key], []).append(name)
        if len(by_value) > 1:
            yield f"{key} differs: " + "; ".join(f"{ms:g} ms on {', '.join(names)}" for ms, names in by_value.items())
    longest_ms = max((own["heartbeat_interval"] for own in settings.values()), default=0.0)
    needed_ms = _HEARTBEATS_PER_TIMEOUT * longest_ms
    for name, own in settings.items():
        if own["heartbeat_interval"] < longest_ms and own["election_timeout_min"] < needed_ms:
            yield f"{name} may start needless elections: raise its election_timeout_min to {needed_ms:g} ms or more"
