"""Consistency levels: the allowed staleness of reads, and the nodes that a write waits for."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

from aegis_replication._base.arguments import as_real_number
from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._base.ids import NodeId
from aegis_replication._client.arguments import ANY, LEADER, STALENESS_SECONDS_MAX, seconds_until
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import MemberList
from aegis_replication.errors import AegisError, InvalidArgument, LevelNotSupported, NotEverywhere, NotYet

ONE: Final = "one"
QUORUM: Final = "quorum"
ALL: Final = "all"
LINEARIZABLE: Final = "linearizable"  # another name of QUORUM

RECHECK_SECONDS: Final = 0.25  # interval of checks that the lagging nodes are still voters, at the same address

_VOTING_ROLES: Final = ("voter", "leaving")  # both halves of a joint configuration


class ReadOptions(NamedTuple):
    """The options of a read: the node that serves it, and its allowed staleness."""

    staleness_ms: int | None = None  # any replica may serve the read; 0: linearizable; None: the leader serves it
    waits_for_all_voters: bool = False  # return only when every voter has applied the state that was read
    is_unconfirmed: bool = False  # the leader answers without asking a majority whether it still leads


READ_OPTIONS: Final = {
    ONE: ReadOptions(wire.ANY_AGE_MS),
    QUORUM: ReadOptions(),
    LINEARIZABLE: ReadOptions(),
    ALL: ReadOptions(waits_for_all_voters=True),
}

UNCONFIRMED: Final = ReadOptions(is_unconfirmed=True)
"""The options of a read that saves a round trip between nodes, but is stale if the leader has just been replaced.

Nothing that depends on its result may reach the user before a conditional write or another read has validated it.
"""


def read_options(consistency: str | None, replica: str, max_staleness: float | None) -> ReadOptions | None:
    """Validate the arguments of a read, and return its options, or None for the cluster's default.

    Raises LevelNotSupported or InvalidArgument for unknown or conflicting options.
    """
    if consistency is not None and consistency not in READ_OPTIONS:
        raise LevelNotSupported(f"consistency = {consistency!r}: reads have the levels 'one', 'quorum' and 'all'")
    if replica not in (LEADER, ANY):
        raise InvalidArgument(f"replica={replica!r}: give {LEADER!r} or {ANY!r}")
    if replica == LEADER and max_staleness is None:
        return None if consistency is None else READ_OPTIONS[consistency]
    if consistency in (ONE, ALL):
        raise InvalidArgument(
            f"consistency = {consistency!r} determines which node serves the read: omit replica= and max_staleness="
        )
    if max_staleness is None:
        return ReadOptions(0)
    seconds = as_real_number(max_staleness)
    if seconds is None or not 0.001 <= seconds <= STALENESS_SECONDS_MAX:
        raise InvalidArgument(
            f"max_staleness = {max_staleness!r}: give seconds, 0.001 to {STALENESS_SECONDS_MAX:,.0f}, such as 1.0"
        )
    return ReadOptions(int(seconds * 1000.0))


def check_write_level(consistency: str) -> None:
    """Raise LevelNotSupported unless writes can have this level."""
    if consistency not in (QUORUM, LINEARIZABLE, ALL):
        raise LevelNotSupported(
            f"consistency = {consistency!r}: writes have the levels 'quorum' and 'all'; every write needs a majority"
        )


class Voters:
    """Waits until every voter has applied the committed entries: the last step of the level "all"."""

    def __init__(
        self,
        members: Callable[[float], Awaitable[MemberList]],
        read_at: Callable[[NodeId, str, str, bytes, float], Awaitable[bytes]],
    ) -> None:
        self._members, self._read_at = members, read_at  # the methods of one Group

    async def wait_applied(self, what: str, query: bytes, deadline: float, *, is_read: bool) -> None:
        """Return when every voter has applied all that was acknowledged before this call.

        Sends each voter `query` as a linearizable read, which it answers only once it has caught up. Raises
        NotEverywhere, naming the voters that haven't answered by `deadline`. `is_read` says whether `what` was a read.
        """
        try:
            voters = await self._voters(seconds_until(deadline))
        except ShardSplit:
            raise
        except AegisError as error:
            raise NotEverywhere(what, (), str(error), is_read=is_read) from None

        def read_at(node: NodeId) -> asyncio.Future[bytes]:
            """Start the read at the current address of `node`."""
            read = asyncio.ensure_future(self._read_at(node, voters[node], what, query, seconds_until(deadline)))
            read.add_done_callback(ignore_error)
            return read

        reads = {node: read_at(node) for node in voters}
        try:
            while pending := [read for node, read in reads.items() if node in voters and not read.done()]:
                _, late = await asyncio.wait(pending, timeout=RECHECK_SECONDS)
                if late:  # a replica that has moved away meanwhile never answers
                    earlier = voters
                    with suppress(AegisError):
                        voters = await self._voters(min(RECHECK_SECONDS, seconds_until(deadline)))
                    for node, read in reads.items():
                        if voters.get(node) and voters[node] != earlier.get(node) and read.cancel():
                            reads[node] = read_at(node)
            missing = tuple(node for node, read in reads.items() if node in voters and _has_failed(read))
        finally:
            for read in reads.values():
                read.cancel()
        if missing:
            raise NotEverywhere(what, missing, "no answer in time", is_read=is_read)

    async def _voters(self, timeout: float) -> dict[NodeId, str]:
        """Return the client address of each voter, according to the leader; "" until that has heard from it."""
        members = await self._members(timeout)
        return {row.node: row.client_address for row in members.members if row.role in _VOTING_ROLES}


def _has_failed(read: asyncio.Future[bytes]) -> bool:
    """Whether a finished read failed with an AegisError. Re-raises ShardSplit and all other exceptions."""
    try:
        read.result()
    except ShardSplit:
        raise
    except AegisError as error:
        return not isinstance(error, NotYet)  # that voter has caught up, and has run the query on a later state
    return False
