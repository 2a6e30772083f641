"""Two-phase commit of the external resources that one attempt of a transaction has enlisted."""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aegis_replication._client.rpc.cancelled_writes import known_outcome, report_interrupted
from aegis_replication._client.transactions.decisions import DecisionLog, LogKeys
from aegis_replication._client.transactions.resources import Receipt, Resource, ResourceCalls, Xid
from aegis_replication._core.transactions.decision_keys import DECISIONS_PREFIX
from aegis_replication.errors import (
    AegisError,
    CommitIncomplete,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    NotEverywhere,
    OutcomeUnknown,
    PermissionDenied,
    PrepareRefused,
    Refused,
    Retryable,
    Settled,
    TransactionEnded,
    Unavailable,
)
from aegis_replication.state_machine.commands import Batch

logger: Final = logging.getLogger("aegis.client")


class Branch(NamedTuple):
    """One resource's part of a transaction. `handle` is what the resource's `begin` returned."""

    calls: ResourceCalls
    xid: Xid
    handle: Any = None


class Enlistment:
    """The resources of one attempt. `time_left` returns the rest of the transaction's timeout, if it has one."""

    def __init__(self, keys: LogKeys, time_left: Callable[[], float | None]) -> None:
        self._keys, self._time_left = keys, time_left
        self._id = os.urandom(12).hex()  # a seeded client would repeat its ids after a restart
        self._log: DecisionLog | None = None
        self._branches: dict[str, Branch] = {}
        self._lock = asyncio.Lock()
        self._is_open = True
        self.written: tuple[bytes, ...] = ()  # the keys of the decision log that the commit has tried to write

    async def add(self, resource: Resource) -> Any:
        """Begin a branch on `resource` unless it has one, and return the branch's handle."""
        calls = ResourceCalls(resource)
        async with self._lock:
            branch = self._branches.get(calls.name) or await self._begin(calls)
        if branch.calls.resource is not resource:
            raise InvalidArgument(f"another resource named {calls.name} is already enlisted: give each its own name")
        return branch.handle

    async def _begin(self, calls: ResourceCalls) -> Branch:
        """Begin and register a branch. If the transaction has ended meanwhile, roll the branch back."""
        xid = (self._log or await self._open_log()).xid(self._id, calls.name)
        try:
            handle = await calls.call("begin", self._seconds(), xid)
            if not self._is_open:
                raise TransactionEnded("during enlist")
        except BaseException:
            await self._call_branches("rollback", [Branch(calls, xid)])
            raise
        branch = self._branches[calls.name] = Branch(calls, xid, handle)
        return branch

    async def _open_log(self) -> DecisionLog:
        """Open the decision log within the transaction's timeout."""
        try:
            async with asyncio.timeout(self._time_left()):
                self._log = await DecisionLog.open(self._keys)
        except (OutcomeUnknown, TimeoutError) as error:  # the outcome of the transaction itself is certain
            raise Unavailable("enlist: the cluster didn't reply in time; nothing was written: try again") from error
        return self._log

    async def commit(self, submit: Callable[[Batch], Awaitable[None]]) -> None:
        """Prepare all branches, have `submit` write the commit record with the transaction's keys, and finish them."""
        self._is_open = False
        log = self._log
        if log is None or not self._branches:  # no `enlist` has succeeded
            await submit(Batch((), ()))
            return
        record = log.commit_record(self._id, await self._prepare())
        self.written = record.footprint().written
        try:
            await submit(record)
        except NotEverywhere:
            await self._complete(log)
            raise
        except (Retryable, InvalidArgument, PermissionDenied, Refused, DeadlineExceeded) as error:  # wrote nothing
            if isinstance(error, Conflict) and error.key.startswith(DECISIONS_PREFIX.encode()):
                error.add_note(
                    "The key is in the decision log: recover_resources() may have aborted this transaction, or an "
                    "older transaction has reserved one of its keys."
                )
            await self.rollback()
            raise
        except Exception, asyncio.CancelledError:
            with suppress(AegisError):
                await self._resolve(log)
            raise
        try:
            await self._complete(log)
        except asyncio.CancelledError:
            report_interrupted(lambda: known_outcome("the transaction", Settled(True)))
            raise

    async def rollback(self) -> None:
        """Roll back all branches of a transaction that can no longer commit."""
        self._is_open = False
        await self._call_branches("rollback", self._branches.values())

    async def _prepare(self) -> dict[str, str]:
        """Prepare the branches in order, and return their receipts by name. If one fails, roll back all of them."""
        receipts: dict[str, str] = {}
        try:
            for calls, xid, _ in self._branches.values():
                try:
                    vote = await calls.call("prepare", self._seconds(), xid)
                except (OutcomeUnknown, NotEverywhere) as error:  # would be taken for the transaction's outcome
                    raise PrepareRefused(calls.name, str(error)) from error
                if vote is False:
                    raise PrepareRefused(calls.name, "prepare() returned False")
                receipts[calls.name] = vote if isinstance(vote, Receipt) else ""
        except Exception, asyncio.CancelledError:
            await self.rollback()
            raise
        return receipts

    async def _resolve(self, log: DecisionLog) -> None:
        """Finish the branches after a commit of unknown outcome. Without a decision, leave them to recovery."""
        try:
            is_committed = await log.decide(self._id)
        except Exception, asyncio.CancelledError:
            logger.warning("transaction %s stays prepared until recover_resources() runs", self._id)
            await self._call_branches("release", self._branches.values())
            raise
        await (self._complete(log) if is_committed else self.rollback())

    async def _complete(self, log: DecisionLog) -> None:
        """Commit all branches, and then remove the commit record. Raises CommitIncomplete if a resource fails."""
        if errors := await self._call_branches("commit", self._branches.values()):
            raise CommitIncomplete(tuple(errors)) from next(iter(errors.values()))
        with suppress(AegisError):  # recovery removes a record that stays
            await log.forget(self._id)

    async def _call_branches(self, method: str, branches: Iterable[Branch]) -> dict[str, Exception]:
        """Call `method` on all branches concurrently, and return the errors by resource name.

        The calls outlast a cancellation and the transaction's timeout, since an unfinished branch holds locks.
        """
        errors: dict[str, Exception] = {}

        async def tell(branch: Branch) -> None:
            """Call `method` on one branch, and record its error."""
            try:
                await branch.calls.call(method, self._keys.seconds, branch.xid)
            except Exception as error:
                errors[branch.calls.name] = error
                logger.warning(
                    "%s of %s failed (%s): run recover_resources()", method, branch.xid, type(error).__name__
                )

        await asyncio.shield(asyncio.gather(*map(tell, branches)))
        return errors

    def _seconds(self) -> float:
        """Return the timeout of a call before the decision."""
        return self._time_left() or self._keys.seconds
