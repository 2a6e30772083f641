"""The client's side of reservations, which keep a transaction from losing conflicts forever."""

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._base.ids import GroupId
from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.rpc.groups import Group
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.commands import ABORT_AFTER_MS_MAX, POLL_MS, ReservationStatus, Reserve
from aegis_replication.errors import AegisError
from aegis_replication.state_machine.commands import KeyValue, Priority
from aegis_replication.state_machine.message import NO_KEYS, Footprint

_RELEASE_SECONDS: Final = 1.0
_STANDING: Final = msgspec.msgpack.Decoder(ReservationStatus)


class Ticket:
    """The age of one transaction, and its reservations in any number of shards."""

    __slots__ = ("_asked", "_owner", "_since_us", "keys", "values")

    def __init__(self) -> None:
        self._owner = secrets.randbits(63)
        self._since_us = 0  # assigned by the first leader that is asked
        self._asked: dict[GroupId, Group] = {}
        self.keys = NO_KEYS  # what the transaction has asked for last
        self.values: dict[bytes, KeyValue | None] = {}  # sent with the last grants, and possibly outdated

    @property
    def is_held(self) -> bool:
        """Whether reservations have been requested and not released. They may have lapsed."""
        return bool(self._asked)

    def priorities(self) -> list[Priority]:
        """Return the operations that must end the transaction's batch, so that it passes its own reservations."""
        return [Priority(shard, self._since_us, self._owner) for shard in self._asked]

    async def acquire(
        self, groups: Mapping[GroupId, Group], parts: Mapping[GroupId, Footprint], work_seconds: float, deadline: float
    ) -> bool:
        """Wait until `parts` are reserved for an attempt that is expected to take `work_seconds`.

        Returns False, holding nothing, at `deadline` or if a leader takes no reservations.
        """
        hold_ms = min(POLL_MS + int(2000 * work_seconds), ABORT_AFTER_MS_MAX)
        is_granted = False

        async def ask(wanted: Mapping[GroupId, Footprint]) -> bool:
            """Request the reservations concurrently, and return whether all are granted."""
            self._asked |= {shard: groups[shard] for shard in wanted}
            seconds = seconds_until(deadline)
            replies = [
                _send(groups[shard], Reserve(self._owner, self._since_us, hold_ms, keys), seconds)
                for shard, keys in wanted.items()
            ]
            standings = [*map(_STANDING.decode, await asyncio.gather(*replies))]
            for keys, standing in zip(wanted.values(), standings, strict=True):
                if not standing.since_us:
                    raise AegisError("the leader doesn't support reservations")
                self._since_us = standing.since_us
                for key, item in zip(keys.read, standing.values, strict=False):
                    self.values[key] = None if item is None else KeyValue(key, item.value, item.version)
            return all(standing.is_granted for standing in standings)

        try:
            with suppress(AegisError):  # reservations are optional, and the attempt itself reports a lasting error
                if not self._since_us and len(parts) > 1:
                    await ask({min(parts): NO_KEYS})  # all shards must queue the transaction by the same age
                while not is_granted and asyncio.get_running_loop().time() < deadline:
                    self.values = {}
                    is_granted = await ask(parts)
        finally:
            if not is_granted:
                self.release()
        return is_granted

    def release(self) -> None:
        """Release all reservations in the background. The ticket keeps its age."""
        asked, self._asked = self._asked, {}
        with suppress(AegisError):  # the client is closed, so the reservations lapse
            for group in asked.values():
                _send(group, Reserve(self._owner), _RELEASE_SECONDS)


def _send(group: Group, request: Reserve, seconds: float) -> asyncio.Future[bytes]:
    """Send a request to the leader of `group`, and return the future of its reply."""
    call = group.router.new_call(wire.RESERVE, request, msgspec.msgpack.encode(request), seconds, is_internal=True)
    call.future.add_done_callback(ignore_error)
    group.router.send(call)
    return call.future


class ReadAhead:
    """The values that came with a reservation, for one retry. The commit validates those taken, like any read.

    A leader sends them without confirming its leadership. A value is therefore kept only if it is at least as new as
    the one that the previous attempt read, so that a retry never sees an older value.
    """

    __slots__ = ("_items", "was_used")

    def __init__(self, granted: Mapping[bytes, KeyValue | None], earlier: Mapping[bytes, KeyValue | None]) -> None:
        self._items = {
            key: item for key, item in granted.items() if key in earlier and _is_at_least_as_new(item, earlier[key])
        }
        self.was_used = False  # whether `take` has returned any values

    def take(self, keys: Sequence[bytes]) -> list[KeyValue | None] | None:
        """Return the items of `keys` if all are here, else None: one read must not mix two moments of a shard."""
        try:
            found = [self._items[key] for key in keys]
        except KeyError:
            return None
        self.was_used = True
        return found


def _is_at_least_as_new(item: KeyValue | None, earlier: KeyValue | None) -> bool:
    """Return whether `item` is known to be no older than `earlier`. An absent key has no version to compare."""
    if item is None or earlier is None:
        return item is earlier
    return item.version >= earlier.version
