"""Discovery of a cluster's nodes from their status replies. The caller sends the requests."""

from collections.abc import Iterable
from typing import Any

from aegis_replication._server.observability.rows import home_of, members_of


class Survey:
    """Collects statuses in rounds: ask the addresses in `waiting` and `add` the answers, until none is waiting."""

    def __init__(self, addresses: Iterable[str], cluster: str = "") -> None:
        self.waiting = list(addresses)
        self.cluster = cluster  # the name to ask for: another cluster may have taken over an advertised address
        self._answers: dict[str, dict[str, Any]] = {}  # by address asked
        self._names: dict[str, str] = {}  # by advertised address

    def add(self, answers: Iterable[dict[str, Any]]) -> None:
        """Record an answer for each waiting address, in order. A failed request is {"error": why}."""
        for address, answer in zip(self.waiting, answers):
            self._answers[address] = answer
            self._names.update({at: name for name, at in answer.get("addresses", {}).items() if at})
            self.cluster = self.cluster or answer.get("cluster", "")
        known = {answer.get("client_address") for answer in self._answers.values()}
        self.waiting = [at for at in sorted(self._names) if at not in self._answers and at not in known]

    def nodes(self) -> list[dict[str, Any]]:
        """Return one status of each node, by name. A silent one is {"node": name or "?", "address", "error"}."""
        found: dict[str, dict[str, Any]] = {}  # by node, or by address where the node is unknown
        for address, answer in self._answers.items():
            node = answer.get("node") or self._names.get(address)
            found.setdefault(node or address, {"address": address, **answer, "node": node or "?"})
        _add_silent_members(found)
        return [found[key] for key in sorted(found, key=lambda key: (found[key]["node"], key))]


def _add_silent_members(found: dict[str, dict[str, Any]]) -> None:
    """Add members without a known address. One such member and one silent address belong together."""
    members = set().union(*(members_of(home_of(answer)) for answer in found.values()))
    silent = sorted(members - set(found))
    nameless = [answer for answer in found.values() if answer["node"] == "?"]
    if len(silent) == len(nameless) == 1:
        nameless[0]["node"] = silent[0]
    elif len(silent) > len(nameless):
        for member in silent:
            found[member] = {"node": member, "address": "?", "error": "no node has a connection to it"}
