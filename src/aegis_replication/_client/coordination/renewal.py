"""The background renewal of a client's leases: one task per shard, and one command for many leases."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from aegis_replication._base import clock
from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._client.coordination.lease_requests import renew
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS
from aegis_replication._client.sharding.topology import Topology
from aegis_replication._core.coordination.validity import Validity
from aegis_replication.errors import OutcomeUnknown, PermissionDenied, Retryable, Unusable
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.coordination import LEASES_PER_RENEWAL_MAX

CHECK_SECONDS: Final = 0.1  # well below the renewal interval of the shortest lease
REDIAL_MIN_SECONDS: Final = 0.5  # a shorter silence is more likely a busy leader than a dead connection
ENDED: Final = "it has expired or was revoked"


class Kept(NamedTuple):
    """A lease that is renewed until its validity ends. `lose` takes the reason for a loss."""

    id: int
    validity: Validity
    lose: Callable[[str], None]


class Renewals:
    """The leases that one client keeps alive."""

    def __init__(self) -> None:
        self._kept: dict[Shard, dict[Kept, None]] = {}  # after a merge, a lease may be added twice

    def add(self, topology: Topology, shard: Shard, lease: Kept) -> None:
        """Start renewing `lease` in `shard`."""
        if shard not in self._kept:
            leases = self._kept[shard] = {}
            task = topology.exchange.spawn(self._run(topology, shard, leases))
            task.add_done_callback(partial(self._on_ended, shard, leases))
        self._kept[shard][lease] = None

    async def _run(self, topology: Topology, shard: Shard, leases: dict[Kept, None]) -> None:
        """Renew the leases of `shard` until none is left, or the shard splits or merges."""
        while leases:
            await asyncio.sleep(CHECK_SECONDS)
            for ended in [each for each in leases if each.validity.is_ended]:
                del leases[ended]
            try:
                await self._renew_or_move(topology, shard, leases)
            except (Retryable, OutcomeUnknown) as error:
                if isinstance(error, Unusable):
                    raise
        del self._kept[shard]

    async def _renew_or_move(self, topology: Topology, shard: Shard, leases: dict[Kept, None]) -> None:
        """Renew the leases that are due. If `shard` has split or merged, move all of them to its successors."""
        try:
            await _renew_due(topology, shard, leases)
        except ShardSplit:
            parts = await topology.parts(shard)
            for lease in leases:
                lease.validity.on_split(shard, parts)
                for part in parts:
                    self.add(topology, part, lease)
            leases.clear()

    def _on_ended(self, shard: Shard, leases: dict[Kept, None], task: asyncio.Task[None]) -> None:
        """If renewal has failed permanently, report the leases as lost."""
        if task.cancelled() or task.exception():
            del self._kept[shard]
            for lease in leases:
                lease.lose("its client was closed" if task.cancelled() else str(task.exception()))


async def _renew_due(topology: Topology, shard: Shard, leases: dict[Kept, None]) -> None:
    """If a lease is due, renew it together with those that are nearly due, and check the keys of their locks."""
    now_ms = clock.now_ms()
    if all(each.validity.due_ms(shard) > now_ms + CHECK_SECONDS * 1000 for each in leases):
        return
    due = [each for each in leases if each.validity.due_ms(shard) <= now_ms + each.validity.interval_ms / 2]
    for first in range(0, len(due), LEASES_PER_RENEWAL_MAX):
        batch, sent_ms = due[first : first + LEASES_PER_RENEWAL_MAX], clock.now_ms()
        for lease, ttl_ms in zip(batch, await _renew(topology, shard, batch), strict=True):
            if ttl_ms:
                lease.validity.on_acknowledged(shard, sent_ms, clock.now_ms())
            else:
                lease.lose(ENDED)
    topology.exchange.spawn(_check_fences(topology, shard, due)).add_done_callback(ignore_error)


async def _renew(topology: Topology, shard: Shard, leases: list[Kept]) -> list[int]:
    """Renew `leases` as `renew` does. Redial a silent leader halfway to their end, which a keepalive may outlast."""
    loop = asyncio.get_running_loop()
    seconds_left = (min(each.validity.until_ms for each in leases) - clock.now_ms()) / 1000
    redial = topology.group(shard).router.redial_if_silent
    timer = loop.call_later(max(REDIAL_MIN_SECONDS, seconds_left / 2), redial, loop.time())
    try:
        return await renew(topology, shard, *[each.id for each in leases])
    finally:
        timer.cancel()


async def _check_fences(topology: Topology, shard: Shard, leases: list[Kept]) -> None:
    """Report the loss of each lock whose key in `shard` has changed, or may no longer be read.

    After any other error, the next renewal tries again.
    """
    find = topology.layout.map.shard_for_key
    held = [(each, fence) for each in leases if (fence := each.validity.fence) and find(fence.key).id == shard.id]
    try:
        items = await topology.group(shard).get_many(
            [fence.key for _, fence in held], READ_OPTIONS[QUORUM], topology.seconds
        )
    except PermissionDenied as error:
        if len(held) == 1:
            held[0][0].lose(str(error))
        else:  # one forbidden key fails the whole read
            await asyncio.gather(*[_check_fences(topology, shard, [lease]) for lease, _ in held])
        return
    for (lease, fence), item in zip(held, items, strict=True):
        if item is None or item.version != fence.expect_version:
            lease.lose(f"its key {fence.key!r} was deleted or overwritten")
