"""The trace of a simulated run: a digest of all events, and the most recent events of each site."""

from collections import defaultdict, deque
from collections.abc import Callable
from struct import Struct as Layout
from typing import Any
from zlib import crc32

from xxhash import xxh3_128

from aegis_replication._core.consensus.messages import AppendEntries, CoalescedMessage, InstallSnapshot
from aegis_replication.log import Entry, LogWrite
from aegis_replication.simulation._coalesced import expand
from aegis_replication.simulation.clock import Clock

_EVENT_DIGEST_LAYOUT = Layout("<dI")


class Trace:
    """Records packets, flushes, faults, requests and replies.

    The digest depends only on the seed and the code. Equal digests mean that two runs behaved identically.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._digest = xxh3_128()
        self._listener: Callable[[str], Any] | None = None
        self._from_step = 0
        # The last events of each site as (step, time, what, detail), formatted on demand.
        self._recent_by_site: dict[str, deque[tuple[int, float, str, Any]]] = defaultdict(lambda: deque(maxlen=60))

    def note(self, site: str, what: str, detail: Any = None, *, mark: bytes = b"") -> None:
        """Record that `what` happened at `site`. `mark` represents the detail in the digest."""
        clock = self._clock
        self._digest.update(_EVENT_DIGEST_LAYOUT.pack(clock.now_ms, crc32(mark)) + f"{site} {what}".encode())
        self._recent_by_site[site].append((clock.steps, clock.now_ms, what, detail))
        if self._listener is not None and clock.steps >= self._from_step:
            self._listener(_format_event(clock.now_ms, site, what, detail))

    def tell(self, listener: Callable[[str], Any], *, from_step: int) -> None:
        """Call `listener` with a line for each event from step `from_step` on."""
        self._listener, self._from_step = listener, from_step

    @property
    def digest(self) -> str:
        return self._digest.hexdigest()

    def story(self, *, last: int = 40) -> list[str]:
        """Return the last events of all sites, oldest first."""
        sites = self._recent_by_site.items()
        notes = [(step, now_ms, name, what, of) for name, each in sites for step, now_ms, what, of in each]
        notes.sort(key=lambda note: note[:2])  # stable: within a step and site they stay in order
        return [_format_event(now_ms, name, what, of) for _, now_ms, name, what, of in notes[-last:]]


def _format_event(now_ms: float, site: str, what: str, detail: Any) -> str:
    return f"{now_ms:12.3f} ms  {site:<8} {what} {describe(detail)}".rstrip()


def describe(detail: Any, width: int = 180) -> str:
    """Format a value as one line, without payload bytes."""
    if detail is None:
        return ""
    if isinstance(detail, tuple) and detail and isinstance(detail[-1], CoalescedMessage):
        # The width applies to each item, so that no group is cut off.
        return "coalesced: " + "; ".join(describe(("group", *item), width) for item in expand(detail[-1]))
    if isinstance(detail, tuple):
        text = " ".join(describe(part) for part in detail)
    elif isinstance(detail, AppendEntries):
        text = (
            f"AppendEntries(term={detail.term}, previous={_format_entry_id(detail.previous)}, commit={detail.commit}, "
            f"round={detail.round}, {_format_entry_range(detail.entries)})"
        )
    elif isinstance(detail, InstallSnapshot):
        after = detail.offset + len(detail.data)
        span = f"[{detail.offset}, {after}) of {detail.total_bytes}"
        text = f"InstallSnapshot(term={detail.term}, at={_format_entry_id(detail.meta.id)}, bytes={span})"
    elif isinstance(detail, LogWrite):
        parts = [f"group={detail.group}", "gone" if detail.is_gone else f"number={detail.number}"]
        if detail.snapshot is not None:
            parts.append(f"snapshot={_format_entry_id(detail.snapshot.id)}{' reset' if detail.reset else ''}")
        if detail.hard_state is not None:
            parts.append(f"term={detail.hard_state.term} voted_for={detail.hard_state.voted_for}")
        if detail.entries:
            parts.append(_format_entry_range(detail.entries))
        text = f"LogWrite({', '.join(parts)})"
    else:
        text = detail if isinstance(detail, str) else repr(detail)
    return text if len(text) <= width else f"{text[: width - 3]}..."


def _format_entry_id(entry: tuple[int, int]) -> str:
    return f"{entry[0]}:{entry[1]}"


def _format_entry_range(entries: tuple[Entry, ...]) -> str:
    if not entries:
        return "no entries"
    return f"entries {_format_entry_id(entries[0].id)}..{_format_entry_id(entries[-1].id)}"
