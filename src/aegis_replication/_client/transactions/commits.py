"""Batches over several shards: the client sends the rounds of two-phase commit, and then releases the locks."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._base.ids import GroupId
from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.rpc.calls import Call
from aegis_replication._client.rpc.cancelled_writes import known_outcome, report_interrupted
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.writer import ReservedSequence, SequenceLost, Writer
from aegis_replication._client.transactions.resolution import TransactionResolver
from aegis_replication._core.transactions.commands import Commit, Prepare, Vote
from aegis_replication._core.transactions.coordinator import Coordinator, Part
from aegis_replication.errors import (
    AegisError,
    Conflict,
    NotEverywhere,
    OutcomeUnknown,
    Overloaded,
    Settled,
    Unavailable,
)
from aegis_replication.state_machine.commands import BatchResult

COMMITS_MAX: Final = 256
"""The maximum number of concurrent commits per client. Further commits wait before taking any locks."""

_VOTE: Final = msgspec.msgpack.Decoder(Vote)


class KeyReserved(Conflict):
    """A commit across shards had no effect, because an older transaction has reserved `key`."""

    def __init__(self, key: bytes) -> None:
        super().__init__(key, f"conflict on key {key[:60]!r}, which an older transaction has reserved")


class Commits:
    """The two-phase commits of one client. `name` is used in errors; deadlines are times of the event loop."""

    def __init__(self, groups: Mapping[GroupId, Group]) -> None:
        """`groups` has all known shards. Resolution commands name no keys, so any generation works."""
        self._slots = asyncio.Semaphore(COMMITS_MAX)
        self.resolver = TransactionResolver(groups)

    async def commit(
        self,
        groups: Mapping[GroupId, Group],
        parts: Mapping[GroupId, Part],
        consistency: str | None,
        deadline: float,
        name: str,
        before_attempt: Callable[[], Awaitable[object]] | None = None,
        kind: type[Coordinator] = Coordinator,
    ) -> BatchResult:
        """Commit all parts atomically. An attempt that hits a lock or is aborted by a leader is retried.

        `groups` must have the generations used to compute `parts`. If one is outdated, nothing is written and
        ShardSplit is raised. If a key is reserved, KeyReserved is raised.
        """
        coordinator = kind(parts)
        if before_attempt is not None:
            await before_attempt()  # without a slot, so that an outage leaves the slots to commits on other shards
        await self._acquire_slot(deadline, name)
        try:
            while (result := await self._attempt(groups, coordinator, deadline, name)) is None:
                if (key := coordinator.reserved_key) is not None:
                    raise KeyReserved(key)
                if asyncio.get_running_loop().time() >= deadline:
                    raise Unavailable(f"{name}: timed out waiting for other transactions, and wrote nothing: try again")
                if before_attempt is not None:
                    await before_attempt()
        finally:
            self._slots.release()
        if result and groups[coordinator.anchor].is_level_all(consistency):
            try:
                await self._wait_applied([groups[shard] for shard in parts], coordinator, deadline, name)
            except asyncio.CancelledError:
                report_interrupted(partial(known_outcome, name, Settled(True, result)))
                raise
        return result

    async def _wait_applied(self, groups: list[Group], coordinator: Coordinator, deadline: float, name: str) -> None:
        """Wait until every voter of `groups` has applied a commit. Raises NotEverywhere at `deadline`."""
        try:
            await self.resolver.complete(coordinator.end(), deadline)
        except AegisError as error:
            raise NotEverywhere(name, (), "a shard has not confirmed the commit") from error
        for group in groups:
            await group.wait_applied(name, deadline)

    async def _acquire_slot(self, deadline: float, name: str) -> None:
        """Acquire a commit slot. Raises Overloaded if none is free by `deadline`."""
        if not self._slots.locked():
            await self._slots.acquire()
            return
        try:
            async with asyncio.timeout_at(deadline):
                await self._slots.acquire()
        except TimeoutError:
            raise Overloaded(
                f"{name}: timed out waiting for other commits of this client: send fewer at a time"
            ) from None

    async def _attempt(
        self, groups: Mapping[GroupId, Group], coordinator: Coordinator, deadline: float, name: str
    ) -> BatchResult | None:
        """Make one attempt, and return the batch's result; None if the attempt had no effect and may be repeated."""
        writer = groups[coordinator.anchor].commit_writer
        with ReservedSequence(writer) as reservation:
            coordinator.begin(*await reservation.take(seconds_until(deadline), name))
            try:
                while commands := coordinator.next_round():
                    if commit := commands.get(coordinator.anchor):
                        self.resolver.before_commit()
                        call = reservation.write(commit, seconds_until(deadline), name)
                        try:
                            answer = await call.future
                        except asyncio.CancelledError as cancellation:
                            call.explain(cancellation)
                            report_interrupted(partial(_abandon, writer, call, coordinator))
                            raise
                        coordinator.on_vote(coordinator.anchor, _VOTE.decode(answer))
                    else:
                        await self._prepare(groups, coordinator, commands, deadline, name)
            except SequenceLost:
                return None
            except OutcomeUnknown as error:
                raise _batch_outcome_unknown(error, coordinator) from None
            finally:
                self.resolver.add(coordinator.end())
        return coordinator.result()

    async def _prepare(
        self,
        groups: Mapping[GroupId, Group],
        coordinator: Coordinator,
        commands: Mapping[GroupId, Prepare | Commit],
        deadline: float,
        name: str,
    ) -> None:
        """Send a round of Prepare commands at once, and give their votes to the coordinator."""
        calls: dict[GroupId, Call] = {}
        try:
            for shard, command in commands.items():
                calls[shard] = groups[shard].prepare_writer.write(command, seconds_until(deadline), name)
            for shard, call in calls.items():
                try:
                    coordinator.on_vote(shard, _VOTE.decode(await call.future))
                except asyncio.CancelledError as cancellation:
                    call.explain(cancellation)
                    raise
                except OutcomeUnknown as error:  # of a Prepare; without a Commit that of the transaction is certain
                    raise Unavailable(f"{name}: shard {shard} didn't vote ({error.why}); nothing was written") from None
        finally:
            for call in calls.values():
                call.future.cancel()
                ignore_error(call.future)


def _abandon(writer: Writer, call: Call, coordinator: Coordinator) -> OutcomeUnknown | None:
    """End the Commit of a cancelled batch, and return the batch's error; None if it had no effect."""
    error = writer.abandon(call)
    return error and _batch_outcome_unknown(error, coordinator)


def _batch_outcome_unknown(error: OutcomeUnknown, coordinator: Coordinator) -> OutcomeUnknown:
    """Wrap the error of an unanswered Commit, so that its `settle` returns the result of the whole batch."""
    return OutcomeUnknown(error.what, error.why, partial(_settle, error, coordinator))


async def _settle(error: OutcomeUnknown, coordinator: Coordinator, timeout: float | None) -> Settled:
    """Return the outcome of the batch whose Commit raised `error`."""
    try:
        vote = (await error.settle(timeout=timeout)).result
    except OutcomeUnknown as again:
        raise _batch_outcome_unknown(again, coordinator) from None
    if vote is not None:
        coordinator.on_vote(coordinator.anchor, vote)
    return Settled(coordinator.is_committed, coordinator.result())
