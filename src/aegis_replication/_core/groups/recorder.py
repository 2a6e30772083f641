"""The last events of a node, which it logs when an invariant is broken."""

from collections import deque

from aegis_replication._core.replica.events import Event


class Recorder:
    """Keeps the last `limit` events, each with the time at which it came. With limit 0 it keeps none."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._events: deque[tuple[float, Event]] = deque(maxlen=max(limit, 1))

    def record(self, now_ms: float, event: Event) -> None:
        """Add an event, and drop the oldest one if there are more than `limit`."""
        self._events.append((now_ms, event))

    def format_lines(self, width: int = 200) -> list[str]:
        """Return one line for each event, oldest first, each cut to `width` characters after the time."""
        return [f"{now_ms:12.1f} ms  {_format_event(event, width)}" for now_ms, event in self._events]


def _format_event(event: Event, width: int) -> str:
    """Return the event as text of at most `width` characters."""
    text = repr(event)
    return text if len(text) <= width else f"{text[: width - 3]}..."
