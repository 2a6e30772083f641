"""How long a client may trust a lease, and when it renews it."""

from collections.abc import Iterable
from math import inf
from typing import Final

from aegis_replication._core.consensus.cluster_settings import SAFE_LEASE_FRACTION
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.commands import Condition
from aegis_replication.state_machine.message import contains, intersection

RENEWALS_PER_TTL: Final = 3


class Validity:
    """The acknowledged grants and renewals of one lease, in each shard that has it.

    Trust counts from when a request was first sent, because the shard may have applied it at any later time.
    """

    __slots__ = ("_sent_ms", "fence", "interval_ms", "is_ended", "ttl_ms")

    def __init__(self, ttl_ms: int) -> None:
        self.ttl_ms, self.interval_ms = ttl_ms, ttl_ms / RENEWALS_PER_TTL
        self.is_ended = False
        self.fence: Condition | None = None  # of the lock that is held under the lease
        self._sent_ms: dict[Shard, float] = {}

    @property
    def shards(self) -> list[Shard]:
        """The shards in which the lease is renewed."""
        return [*self._sent_ms]

    @property
    def until_ms(self) -> float:
        """The time at which trust ends without further renewals; infinite before the first grant."""
        return min(self._sent_ms.values(), default=inf) + self.ttl_ms * SAFE_LEASE_FRACTION

    def is_valid(self, now_ms: float) -> bool:
        """Return whether the lease can be trusted. Once false, the result stays false."""
        if now_ms >= self.until_ms:
            self.is_ended = True
        return not self.is_ended

    def covers(self, token: bytes) -> bool:
        """Return whether the lease was granted for `token`. A second grant could hide the loss of its keys."""
        return any(contains(each.tokens, token) for each in self._sent_ms)

    def overlaps(self, shard: Shard) -> bool:
        """Return whether the lease was granted for any token of `shard`, which has then inherited it."""
        return any(intersection(each.tokens, shard.tokens) for each in self._sent_ms)

    def due_ms(self, shard: Shard) -> float:
        """Return the time of the next renewal in `shard`."""
        return self._sent_ms[shard] + self.interval_ms

    def on_acknowledged(self, shard: Shard, sent_ms: float, now_ms: float) -> None:
        """Record a successful grant or renewal. A late acknowledgement doesn't revive the lease."""
        self.is_valid(now_ms)
        self._sent_ms[shard] = sent_ms

    def on_split(self, shard: Shard, parts: Iterable[Shard]) -> None:
        """Replace `shard` by the shards that have inherited the lease. A merged one counts from its earliest time."""
        sent_ms = self._sent_ms.pop(shard)
        self._sent_ms |= {part: min(sent_ms, self._sent_ms.get(part, inf)) for part in parts}
