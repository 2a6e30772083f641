"""The throughput and commit latency of the last minutes, sampled from counters that a node keeps anyway."""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from aegis_replication._base.histogram import SHORT_BUCKETS_SECONDS
from aegis_replication._base.ids import NodeId
from aegis_replication._core.replica.commands import ProposalCounts

SLOT_SECONDS: Final = 2
"""The sampling interval. Slots are numbered by the wall clock, so that the samples of all nodes line up."""

SLOT_COUNT: Final = 150

_LATENCY_BUCKET_COUNT: Final = len(SHORT_BUCKETS_SECONDS) + 1
_CLOCK_SKEW_SLOTS_MAX: Final = 1  # a larger difference between two nodes' clocks is corrected
_SAMPLING_DELAY_SECONDS: Final = 0.5  # allowed for a node to sample the slot that has just ended


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """One node's activity in one slot."""

    slot: int
    writes_per_second: float  # commands that the node proposed as a leader
    requests_per_second: float
    latencies: list[int]  # applied entries, by the buckets of SHORT_BUCKETS_SECONDS


class Report(msgspec.Struct, frozen=True):
    """A node's samples, as sent in its status."""

    slot: int  # the current one, by the node's clock
    samples: list[Sample]
    first_slot: int  # the node didn't exist before this slot; 0 for a restarted node, whose earlier samples are lost


class ActivityPoint(msgspec.Struct, frozen=True):
    """The activity of a cluster in one slot."""

    writes_per_second: float
    requests_per_second: float
    p50_ms: float | None  # None: no entry was applied
    p99_ms: float | None
    missing: list[NodeId]  # nodes without a sample, whose share isn't included


def slot_of(wall_seconds: float) -> int:
    """Return the number of the slot that contains a time."""
    return int(wall_seconds // SLOT_SECONDS)


class NodeActivity:
    """The recent samples of one node."""

    def __init__(self) -> None:
        self._samples: deque[Sample] = deque(maxlen=SLOT_COUNT + 1)  # the newest may not be shown yet
        self._sampled_at: float | None = None
        # The counters at the last sample. Replicas come and go, so each is compared with its own earlier values.
        self._last_request_count = 0
        self._last_proposal_counts: dict[ProposalCounts, tuple[int, ...]] = {}

    def sample(self, wall_seconds: float, requests: int, replicas: Iterable[ProposalCounts]) -> None:
        """Record the counters' increase for the slots that have ended since the last call."""
        before = self._sampled_at
        if before is not None and slot_of(before) == slot_of(wall_seconds):
            return
        counts = {each: (each.proposed, *each.durations.counts) for each in replicas}
        if before is None or wall_seconds < before:  # the first call, or the clock was set back
            self._samples.clear()
        else:
            zeros = (0,) * (1 + _LATENCY_BUCKET_COUNT)
            increases = [0] * len(zeros)
            for replica, now in counts.items():
                if now != (old := self._last_proposal_counts.get(replica, zeros)):
                    increases = [total + new - was for total, new, was in zip(increases, now, old)]
            seconds = wall_seconds - before
            rates = increases[0] / seconds, (requests - self._last_request_count) / seconds
            for slot in range(slot_of(before), slot_of(wall_seconds))[-SLOT_COUNT:]:  # several after a stall
                self._samples.append(Sample(slot, *rates, increases[1:]))
        self._sampled_at, self._last_request_count, self._last_proposal_counts = wall_seconds, requests, counts

    def report(self, wall_seconds: float, age_seconds: float | None = None) -> Report:
        """Return the samples. `age_seconds` is the uptime of a node that started with a new data directory."""
        first_slot = 0 if age_seconds is None else slot_of(wall_seconds - age_seconds) + 1
        return Report(slot_of(wall_seconds), list(self._samples), first_slot)


class ClusterActivity:
    """The samples of all nodes. A node's samples outlive its process, until they leave the window."""

    def __init__(self) -> None:
        self._samples: dict[int, dict[NodeId, Sample]] = {}  # by slot on the local clock
        self._first_slots: dict[NodeId, int] = {}

    def add(self, node: NodeId, report: Any, wall_seconds: float) -> None:
        """Merge the Report of a node, or its plain values, which has just arrived."""
        parsed = msgspec.convert(report, Report)
        skew = slot_of(wall_seconds) - parsed.slot
        shift = skew if abs(skew) > _CLOCK_SKEW_SLOTS_MAX else 0
        self._first_slots[node] = parsed.first_slot and parsed.first_slot + shift
        for sample in parsed.samples:
            self._samples.setdefault(sample.slot + shift, {})[node] = sample

    def points(self, nodes: Sequence[NodeId], wall_seconds: float) -> list[ActivityPoint | None]:
        """Return a point for each of the last SLOT_COUNT slots, oldest first; None for a slot without samples."""
        end = slot_of(wall_seconds - _SAMPLING_DELAY_SECONDS)
        window = range(end - SLOT_COUNT, end)
        self._samples = {slot: samples for slot, samples in self._samples.items() if slot in window}
        self._first_slots = {node: self._first_slots.get(node, 0) for node in nodes}
        points = {
            slot: _sum_samples(samples, [node for node in nodes if slot >= self._first_slots[node]])
            for slot, samples in self._samples.items()
        }
        return [points.get(slot) for slot in window]


def _sum_samples(samples: Mapping[NodeId, Sample], nodes: Sequence[NodeId]) -> ActivityPoint:
    """Return the sum of the samples of one slot."""
    latencies = [sum(bucket) for bucket in zip(*(sample.latencies for sample in samples.values()))]
    return ActivityPoint(
        round(sum(sample.writes_per_second for sample in samples.values()), 1),
        round(sum(sample.requests_per_second for sample in samples.values()), 1),
        _quantile_ms(latencies, 0.5),
        _quantile_ms(latencies, 0.99),
        [node for node in nodes if node not in samples],
    )


def _quantile_ms(counts: Sequence[int], quantile: float) -> float | None:
    """Return a quantile, interpolated within its bucket as Prometheus does; None without observations."""
    rank, lower = quantile * sum(counts), 0.0
    if not rank:
        return None
    for upper, count in zip(SHORT_BUCKETS_SECONDS, counts):
        if rank <= count:
            return round(1000.0 * (lower + (upper - lower) * rank / count), 3)
        rank, lower = rank - count, upper
    return 1000.0 * lower
