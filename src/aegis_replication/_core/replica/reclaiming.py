"""How a replica gives back room while that is scarce: by early snapshots, and by compacting its history."""

from typing import Final

from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication._core.replica.ticking import Ticker

_PAUSE_FACTOR: Final = 3  # the time from the end of an early snapshot to the next one, relative to its duration
_LONG_LOG_DIVISOR: Final = 16  # a log of this share of the snapshot is worth another one without a pause
_UNSAVED_COPIES: Final = 3  # an unsaved entry counts in the log, in the next snapshot and in the reserve
_HISTORY_AGE_MS: Final = 3_000.0  # so long, watchers have to read a change before it is compacted
_HISTORY_BYTES_MIN: Final = 256 * 1024  # a shorter history isn't worth the errors of its readers


class Reclaiming:
    """The steps of one replica towards more room. The engine calls them after each measurement that calls for it."""

    def __init__(self, flow: SnapshotFlow, ticker: Ticker | None) -> None:
        self._flow, self._ticker = flow, ticker
        self._requested_ms: float | None = None  # of the early snapshot in progress
        self._next_snapshot_ms = 0.0
        self._aging: tuple[int, float] | None = None  # a revision, and when it was current

    @property
    def reclaimable_bytes(self) -> int:
        """The most room that the next snapshot gives back without deletes; 0 if the last attempt has failed."""
        snapshots = self._flow.snapshots
        is_coming = snapshots.refused is None and (snapshots.is_saving or snapshots.applied_bytes)
        return _UNSAVED_COPIES * snapshots.unsaved_bytes if is_coming else 0

    def advance_snapshot(self, now_ms: float, free_bytes: int, *, is_wanted: bool) -> None:
        """If `is_wanted`, request a snapshot that frees the log and the deleted data, unless a pause is running."""
        snapshots = self._flow.snapshots
        if self._flow.is_saving_or_requested:
            return
        if self._requested_ms is not None:
            self._next_snapshot_ms = now_ms + _PAUSE_FACTOR * (now_ms - self._requested_ms)
            self._requested_ms = None
        fits_now = snapshots.refused is not None and snapshots.next_bytes <= free_bytes
        is_useful = is_wanted and (snapshots.applied_bytes or fits_now)
        is_rested = (
            now_ms >= self._next_snapshot_ms or snapshots.applied_bytes * _LONG_LOG_DIVISOR > snapshots.file_bytes
        )
        if is_useful and is_rested and not self._flow.is_sending(now_ms):
            self._requested_ms = now_ms
            snapshots.make_due()

    def advance_history(self, now_ms: float, *, is_wanted: bool) -> None:
        """If `is_wanted`, have a leader compact the history, which holds deleted values, up to a recent revision."""
        ticker = self._ticker
        if ticker is None or not is_wanted or ticker.history_bytes < _HISTORY_BYTES_MIN:
            self._aging = None
        elif self._aging is None:
            self._aging = ticker.revision, now_ms
        elif now_ms - self._aging[1] >= _HISTORY_AGE_MS:
            ticker.compact(self._aging[0])
            self._aging = None
