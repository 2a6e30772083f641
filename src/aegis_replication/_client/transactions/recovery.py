"""Finish the transactions that dead or stalled clients left prepared in external resources."""

import asyncio
from collections.abc import Iterable
from math import inf

import msgspec

from aegis_replication._base.arguments import as_real_number
from aegis_replication._client.transactions.decisions import DecisionLog, LogKeys
from aegis_replication._client.transactions.resources import DoubtfulXid, Resource, ResourceCalls, Xid
from aegis_replication.errors import AegisError, InvalidArgument
from aegis_replication.state_machine.commands import KeyValue


class RecoveryReport(msgspec.Struct, frozen=True):
    """The result of `recover_resources`. The lists hold xids.

    * `committed`, `rolled_back`: finished by this call.
    * `foreign`: left prepared, because this cluster can't know their outcome, for example after a restore.
    * `unconfirmed`: decided to commit, but their resource has failed, wasn't given, or can't confirm the commit.
    * `errors`: the first error of each resource that failed, by name.
    """

    committed: list[str] = []
    rolled_back: list[str] = []
    foreign: list[str] = []
    unconfirmed: list[str] = []
    errors: dict[str, Exception] = {}

    @property
    def is_complete(self) -> bool:
        """Whether nothing is left for an operator or a later recovery."""
        return not (self.foreign or self.unconfirmed or self.errors)


class Recovery:
    """One run of recovery. It is safe beside other runs and running transactions, and may stop at any point."""

    def __init__(self, keys: LogKeys, resources: Iterable[Resource], grace: float) -> None:
        seconds = as_real_number(grace)
        if seconds is None or not 0 <= seconds < inf:
            raise InvalidArgument(f"grace = {grace!r}: give seconds, 0 or more")
        if not isinstance(resources, Iterable):
            raise InvalidArgument(f"resources is of type {type(resources).__name__}: give a list of resources")
        self._keys, self._grace = keys, seconds
        self._report = RecoveryReport()
        self._doubtful: set[Xid] = set()
        self._reachable: dict[str, ResourceCalls] = {}
        for calls in map(ResourceCalls, resources):
            if self._reachable.setdefault(calls.name, calls) is not calls:
                raise InvalidArgument(f"two resources are named {calls.name}: give each its own name")

    async def run(self) -> RecoveryReport:
        """Decide and finish the prepared transactions, and remove the records that are no longer needed."""
        log = await DecisionLog.open(self._keys)
        decisions = {each: await log.decide(each) for each in await self._stalled(log)}
        # Records are read first. A commit record proves that its branches were prepared, so a branch that a later
        # listing lacks is committed. An earlier listing may lack a branch that was not yet prepared.
        records = await log.records()
        prepared = await self._prepared()
        finished = []
        for xid in sorted(prepared):
            is_committed = decisions.get(xid.transaction)
            if not log.owns(xid) or (is_committed is False and xid in self._doubtful):
                self._report.foreign.append(str(xid))
            elif is_committed is not None and await self._call("commit" if is_committed else "rollback", xid):
                finished.append(xid)
        if finished:
            prepared = await self._prepared()
        for xid in prepared.intersection(finished):
            error = AegisError(f"{xid} is still prepared, although its resource reported success: check the resource")
            self._report.errors.setdefault(xid.resource, error)
        for record in records:
            await self._confirm(log, record, prepared)
        for xid in finished:
            if xid not in prepared and xid.resource in self._reachable and str(xid) not in self._report.unconfirmed:
                (self._report.committed if decisions[xid.transaction] else self._report.rolled_back).append(str(xid))
        await log.remove_aborts(records)
        return self._report

    async def _stalled(self, log: DecisionLog) -> list[str]:
        """Return the transactions of `log` that stay prepared throughout the grace period."""
        found = {xid for xid in await self._prepared() if log.owns(xid)}
        if found and self._grace:
            await asyncio.sleep(self._grace)
            found &= await self._prepared()
        return sorted({xid.transaction for xid in found})

    async def _prepared(self) -> set[Xid]:
        """Return the prepared xids of all reachable resources."""
        return set().union(*await asyncio.gather(*map(self._prepared_in, self._reachable.values())))

    async def _prepared_in(self, calls: ResourceCalls) -> set[Xid]:
        """Return the prepared xids of one resource. If it fails, exclude it from the rest of this run."""
        try:
            listed = {Xid.parse(text): text for text in await calls.call("recover", self._keys.seconds)}
            xids = {xid for xid in listed if xid is not None and xid.resource == calls.name}
            self._doubtful.update(xid for xid in xids if isinstance(listed[xid], DoubtfulXid))
            return xids
        except Exception as error:
            self._report.errors[calls.name] = error
            del self._reachable[calls.name]
            return set()

    async def _call(self, method: str, xid: Xid, *arguments: str) -> bool:
        """Call `method` on the resource of `xid`, and return whether it succeeded."""
        try:
            await self._reachable[xid.resource].call(method, self._keys.seconds, xid, *arguments)
        except Exception as error:
            self._report.errors.setdefault(xid.resource, error)
            return False
        return True

    async def _confirm(self, log: DecisionLog, record: KeyValue, prepared: set[Xid]) -> None:
        """Remove the resources that are known to have committed from `record`."""
        waiting = log.unconfirmed(record)
        remaining = {
            xid: receipt
            for xid, receipt in waiting.items()
            if xid in prepared
            or xid.resource not in self._reachable
            or (receipt and not await self._call("confirm_commit", xid, receipt))
        }
        if remaining != waiting:
            await log.confirm(record, remaining)
        healthy = self._reachable.keys() - self._report.errors.keys()
        self._report.unconfirmed.extend(str(xid) for xid in remaining if xid.resource not in healthy)
