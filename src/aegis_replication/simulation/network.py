"""A seeded network that drops, delays, duplicates and reorders packets, with links that can be cut or slowed."""

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import product
from random import Random

import msgspec

from aegis_replication.simulation.clock import Clock


class Weather(msgspec.Struct, frozen=True, gc=False):
    """A network profile: the latency and fault rates of all links. Single links can also be cut or slowed."""

    delay_min_ms: float = 0.3
    delay_mean_ms: float = 1.5  # exponential, added to the minimum, so packets are reordered
    drop: float = 0.0  # fraction of the packets that are lost
    duplicate: float = 0.0  # fraction that arrives twice
    straggle: float = 0.0  # fraction that arrives much later
    straggle_max_ms: float = 1500.0


CALM = Weather()


class Network:
    """Carries packets between sites (nodes and clients) in virtual time.

    If `is_orderly` is set, each link delivers in order, as TCP does. Only stragglers, which model packets of an earlier
    connection, arrive out of order.
    """

    def __init__(
        self, clock: Clock, deliver: Callable[[str, str, bytes], None], *, weather: Weather = CALM, faults: Counter[str]
    ) -> None:
        self.weather = weather
        # Counts each fault that really hit a packet; shared with the whole run.
        self.faults = faults
        # An optional function that corrupts packets in transit.
        self.spoil: Callable[[bytes], bytes] | None = None
        self.is_orderly = False
        # How many disks each site has had. Packets sent before the sender's disk was replaced are dropped.
        self.disks: Counter[str] = Counter()
        self._clock = clock
        self._random: Random = clock.random("network")
        self._deliver = deliver
        # The cut links, as (source, target). A two-way cut has two entries.
        self._cut_links: dict[tuple[str, str], str] = {}
        # The extra latency of slow links.
        self._extra_ms: dict[tuple[str, str], float] = {}
        # When the last packet of a link arrives, if they keep their order.
        self._last_arrival_ms: dict[tuple[str, str], float] = {}
        # The lists that capture the packets delivered over a link.
        self._captured_packets: dict[tuple[str, str], list[bytes]] = {}

    def send(self, source: str, target: str, packet: bytes, *, once: bool = False) -> None:
        """Send a packet, which may be dropped or duplicated. With `once` it is never duplicated, as over TCP."""
        link = (source, target)
        if link in self._cut_links:
            self.faults[self._cut_links[link]] += 1
            return
        if self.spoil is not None:
            packet = self.spoil(packet)
        weather, draw = self.weather, self._random.random
        if weather.drop and draw() < weather.drop:
            self.faults["message_dropped"] += 1
            return
        if weather.duplicate and not once and draw() < weather.duplicate:
            self.faults["message_duplicated"] += 1
            self._schedule_arrival(link, packet)
        self._schedule_arrival(link, packet)

    def _schedule_arrival(self, link: tuple[str, str], packet: bytes) -> None:
        weather, random = self.weather, self._random
        due_ms = self._clock.now_ms + weather.delay_min_ms + random.expovariate(1.0) * weather.delay_mean_ms
        extra_ms = self._extra_ms.get(link)
        if extra_ms:
            self.faults["message_slowed"] += 1
            due_ms += extra_ms * (0.5 + random.random())
        if weather.straggle and random.random() < weather.straggle:
            self.faults["message_delayed"] += 1
            due_ms += random.random() * weather.straggle_max_ms
        elif self.is_orderly:
            due_ms = self._last_arrival_ms[link] = max(due_ms, self._last_arrival_ms.get(link, 0.0))
        self._clock.at(due_ms, self._arrive, *link, packet, self.disks[link[0]])

    def _arrive(self, source: str, target: str, packet: bytes, disk: int) -> None:
        if disk != self.disks[source]:
            return
        # A cut also drops packets in flight, as a broken connection does.
        if (source, target) in self._cut_links:
            self.faults[self._cut_links[source, target]] += 1
            return
        if (source, target) in self._captured_packets:
            self._captured_packets[source, target].append(packet)
        self._deliver(source, target, packet)

    # --- fault injection ---

    def cut(self, source: str, target: str, *, kind: str = "partition_one_way") -> None:
        """Drop all packets from `source` to `target`. The other direction is unaffected."""
        self._cut_links[source, target] = kind

    def mend(self, source: str, target: str) -> None:
        """Restore the link from `source` to `target`."""
        self._cut_links.pop((source, target), None)

    def split(self, one: Iterable[str], other: Iterable[str]) -> None:
        """Cut all links between the two sides, in both directions."""
        for left, right in product(one, other):
            self.cut(left, right, kind="partition")
            self.cut(right, left, kind="partition")

    def slow(self, source: str, target: str, extra_ms: float) -> None:
        """Delay packets from `source` to `target` by about `extra_ms`."""
        self._extra_ms[source, target] = extra_ms

    def keep(self, source: str, target: str, kept: list[bytes]) -> None:
        """Append each packet delivered over this link to `kept`."""
        self._captured_packets[source, target] = kept

    def keep_nothing(self) -> None:
        self._captured_packets.clear()

    def is_cut(self, source: str, target: str) -> bool:
        return (source, target) in self._cut_links

    def heal(self) -> None:
        """Restore all cut and slow links. The network profile is unchanged."""
        self._cut_links.clear()
        self._extra_ms.clear()
