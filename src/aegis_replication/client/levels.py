"""Consistency levels: which state a read may show, and which nodes must show a write before its call returns."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from aegis_replication import wire
from aegis_replication.admin import MemberList
from aegis_replication.arguments import real_number
from aegis_replication.client.arguments import ANY, LEADER, STALENESS_SECONDS_MAX
from aegis_replication.client.replicas import Replicas
from aegis_replication.errors import AegisError, InvalidArgument, LevelNotSupported, NotEverywhere

ONE: Final = "one"
QUORUM: Final = "quorum"
ALL: Final = "all"
LINEARIZABLE: Final = "linearizable"  # another name of QUORUM

_VOTING_ROLES: Final = ("voter", "leaving")  # both halves of a joint configuration


class Reading(NamedTuple):
    """Which node answers a read, and how old its state may be."""

    staleness_ms: int | None = None  # of any replica's answer, 0: as current as the leader's; None: the leader answers
    is_everywhere: bool = False  # every voter must show it before it is returned


READINGS: Final = {
    ONE: Reading(wire.ANY_AGE_MS),
    QUORUM: Reading(),
    LINEARIZABLE: Reading(),
    ALL: Reading(is_everywhere=True),
}


def reading_of(consistency: str | None, replica: str, max_staleness: float | None) -> Reading | None:
    """Return how a read is to be answered, by its options; None if none was given: the cluster's default holds then.

    Raises LevelNotSupported or InvalidArgument for options that don't exist or don't fit together.
    """
    if consistency is not None and consistency not in READINGS:
        raise LevelNotSupported(f"consistency = {consistency!r}: reads have the levels 'one', 'quorum' and 'all'")
    if replica not in (LEADER, ANY):
        raise InvalidArgument(f"replica={replica!r}: give {LEADER!r} or {ANY!r}")
    if replica == LEADER and max_staleness is None:
        return None if consistency is None else READINGS[consistency]
    if consistency in (ONE, ALL):
        raise InvalidArgument(f"consistency = {consistency!r} says who answers: leave out replica= and max_staleness=")
    if max_staleness is None:
        return Reading(0)
    seconds = real_number(max_staleness)
    if seconds is None or not 0.001 <= seconds <= STALENESS_SECONDS_MAX:
        raise InvalidArgument(
            f"max_staleness = {max_staleness!r}: give seconds, 0.001 to {STALENESS_SECONDS_MAX:,.0f}, such as 1.0"
        )
    return Reading(int(seconds * 1000.0))


def check_writing(consistency: str | None) -> None:
    """Raise LevelNotSupported unless writes can have this level; None stands for the cluster's default."""
    if consistency not in (None, QUORUM, LINEARIZABLE, ALL):
        raise LevelNotSupported(
            f"consistency = {consistency!r}: writes have the levels 'quorum' and 'all'; none is acknowledged by less "
            "than a majority"
        )


class Voters:
    """Asks every voter whether it shows what a majority has committed: the last step of calls of the level "all"."""

    __slots__ = ("_members", "_replicas")

    def __init__(self, members: Callable[..., Awaitable[MemberList]], replicas: Replicas) -> None:
        self._members, self._replicas = members, replicas

    async def wait_shown(self, what: str, query: bytes, deadline: float, *, is_read: bool) -> None:
        """Return when every voter has applied all that was acknowledged before this call.

        Each is asked `query` as a linearizable read, which it answers only then. Raises NotEverywhere, naming those
        that did not answer by `deadline`; `is_read` says whether `what` was a read.
        """
        loop = asyncio.get_running_loop()
        try:
            members = await self._members(timeout=max(deadline - loop.time(), 0.001))
        except AegisError as error:
            raise NotEverywhere(what, (), str(error), is_read=is_read) from None
        voters = [row for row in members.members if row.role in _VOTING_ROLES]
        answers = await asyncio.gather(
            *(
                self._replicas.read(what, query, 0, max(deadline - loop.time(), 0.001), at=row.client_address)
                for row in voters
            ),
            return_exceptions=True,
        )
        missing: list[str] = []
        for row, answer in zip(voters, answers, strict=True):
            if isinstance(answer, AegisError):
                missing.append(row.node)
            elif isinstance(answer, BaseException):
                raise answer
        if missing:
            raise NotEverywhere(what, tuple(missing), "no answer in time", is_read=is_read)
