"""Judges what clients were told of one counter and one set. The simulator and `aegis verify` both use it.

The counter only counts up by one. Each element is added once, and removed only by the client that has added it.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from aegis_replication._core.objects.version_vectors import Versions

COUNTER_ID: Final = ("counter", "PNCounter")
SET_ID: Final = ("set", "ORSet")


class Verdict(NamedTuple):
    """How the last values fit the acknowledged updates."""

    counter_ok: bool  # between the acknowledged increments, and those with the unknown ones
    resurrected: int  # elements that were removed and are there
    lost: int  # elements that were added, never removed, and are missing
    why: str  # "" if all fits


class UpdateLedger:
    """The updates of all clients. Each acknowledged update has the version vector of its reply, if known."""

    def __init__(self) -> None:
        self.increments: list[Versions] = []
        self.unknown_increments = 0
        self.quorum_increments = 0  # acknowledged by a majority
        self.kept_elements: dict[str, Versions] = {}  # elements that were added, and that nobody has tried to remove
        self.removed: dict[str, Versions] = {}

    def judge(self, count: int, elements: set[str], must_stand: Callable[[Versions], bool] = lambda _: True) -> Verdict:
        """Judge the last values. `must_stand` says which acknowledged updates no fault may have destroyed."""
        least, most = sum(map(must_stand, self.increments)), len(self.increments) + self.unknown_increments
        back = [each for each, versions in self.removed.items() if each in elements and must_stand(versions)]
        lost = [each for each, versions in self.kept_elements.items() if each not in elements and must_stand(versions)]
        is_counted = least <= count <= most
        findings = (
            "" if is_counted else f"the counter shows {count}, not {least} to {most}",
            f"removed elements are back: {back[:5]}" if back else "",
            f"added elements are missing: {lost[:5]}" if lost else "",
        )
        return Verdict(is_counted, len(back), len(lost), "; ".join(filter(None, findings)))


class SessionView:
    """The least that one client must be shown, at whichever node: its own writes, and all that it has read."""

    def __init__(self, tally: UpdateLedger) -> None:
        self._ledger = tally
        self._counter_min = 0
        self.own: list[str] = []  # elements that it has added and may remove
        self._seen_elements: set[str] = set()  # read last, or added since
        self._removed_elements: set[str] = set()  # removed by it, or seen to go

    def on_incremented(self, versions: Versions) -> None:
        """Note an acknowledged increment."""
        self._counter_min += 1
        self._ledger.increments.append(versions)

    def on_added(self, element: str, versions: Versions) -> None:
        """Note an acknowledged add."""
        self.own.append(element)
        self._seen_elements.add(element)
        self._ledger.kept_elements[element] = versions

    def pop_element_to_remove(self) -> str:
        """Return the client's oldest element, which may be gone from now on."""
        del self._ledger.kept_elements[self.own[0]]
        return self.own.pop(0)

    def on_removed(self, element: str, versions: Versions) -> None:
        """Note an acknowledged remove."""
        self._removed_elements.add(element)
        self._ledger.removed[element] = versions

    def check_count(self, count: int, spread: int = 0) -> str:
        """Return what is wrong with a read of the counter, or "". Its level may demand `spread` increments."""
        least, self._counter_min = max(self._counter_min, spread), count
        return f"the counter showed {count} after {least}" if count < least else ""

    def check_elements(self, elements: set[str]) -> str:
        """Return what is wrong with a read of the set, or ""."""
        went, back = self._seen_elements - elements, self._removed_elements & elements
        missing = went & self._ledger.kept_elements.keys()
        self._seen_elements = set(elements)
        self._removed_elements |= went
        return f"the set lacked {sorted(missing)[:5]} and showed {sorted(back)[:5]} again" if missing or back else ""
