"""The decision log of transactions with external resources, kept in ordinary keys.

A transaction writes its commit record together with its own keys, and recovery writes an abort record to the same key.
Both require that key to be absent, so only one succeeds. docs/internals/data-files.md describes the keys.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple, Self

import xxhash

from aegis_replication._client.rpc.address_book import ClusterIdentity
from aegis_replication._client.rpc.groups import Write
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS, ReadOptions
from aegis_replication._client.spans import scan_pages
from aegis_replication._client.transactions.resources import Xid
from aegis_replication._core.transactions.decision_keys import DECISIONS_PREFIX, FENCE
from aegis_replication.errors import Unavailable
from aegis_replication.state_machine.commands import (
    Batch,
    CompareAndSet,
    Condition,
    Delete,
    Get,
    Item,
    KeyValue,
    Put,
    Range,
    prefix_end,
)

ABORT_RECORDS_MAX: Final = 100
"""Abort records are removed this many at a time, because each removal makes the running transactions conflict."""

_ABORT: Final = b"abort"
_ID_POLL_SECONDS: Final = 0.02


class LogKeys(NamedTuple):
    """The parts of a client that the decision log uses. `seconds` is the timeout of each request."""

    send_query: Callable[[Get | Range, ReadOptions, float], Awaitable[Any]]
    send_command: Write
    identity: ClusterIdentity
    seconds: float

    async def read(self, query: Get | Range) -> Any:
        """Run a linearizable query, whatever the cluster's default consistency level is."""
        return await self.send_query(query, READ_OPTIONS[QUORUM], self.seconds)

    async def write(self, command: Batch | CompareAndSet | Delete) -> Any:
        """Execute a command, and return its result."""
        return await self.send_command(command, QUORUM, self.seconds, name="a write to the decision log")


class DecisionLog:
    """One epoch of a cluster's decision log.

    The epoch key sorts before all records. A range deletion or a rewrite that reaches the records therefore changes the
    epoch, and a lost commit record is not mistaken for an undecided transaction.
    """

    def __init__(self, keys: LogKeys, cluster: str, epoch: Item, fence: Item | None) -> None:
        self._keys, self._cluster = keys, cluster
        self._epoch = xxhash.xxh3_64_hexdigest(b"%d %b" % (epoch.version, epoch.value))[:12]
        self._same_epoch = Condition(_key(cluster, "epoch"), expect_version=epoch.version)
        self._fence = Condition(_key(cluster, FENCE), expect_version=0 if fence is None else fence.version)
        self._records = _key(cluster, f"tx/{self._epoch}/")

    @classmethod
    async def open(cls, keys: LogKeys) -> Self:
        """Return the current epoch of the log, which is created on first use."""
        cluster = await cls._cluster_id(keys)
        key = _key(cluster, "epoch")
        while (epoch := await keys.read(Get(key))) is None:
            await keys.write(CompareAndSet(key, os.urandom(8).hex().encode(), None, 0))
        return cls(keys, cluster, epoch, await keys.read(Get(_key(cluster, FENCE))))

    @staticmethod
    async def _cluster_id(keys: LogKeys) -> str:
        """Return the cluster id, which a restore changes. A new cluster serves reads before it has committed one.

        Raises Unavailable if the id doesn't come in time.
        """
        identity, now = keys.identity, asyncio.get_running_loop().time
        deadline, contact = now() + keys.seconds, Get(DECISIONS_PREFIX.encode())
        if not identity.cluster_id:
            await keys.read(contact)  # connects to the leader, which reports the id as soon as it has one
        while not identity.cluster_id:
            if now() >= deadline:
                raise Unavailable("the cluster is new, and hasn't recorded its id yet; nothing was written: try again")
            await asyncio.sleep(_ID_POLL_SECONDS)
            await keys.read(contact)
        return f"{identity.cluster_id:016x}"

    def xid(self, transaction: str, resource: str) -> Xid:
        """Return the xid of the part that `resource` has in `transaction`."""
        return Xid(self._cluster, self._epoch, transaction, resource)

    def owns(self, xid: Xid) -> bool:
        """Return whether `xid` is from this cluster and epoch."""
        return (xid.cluster, xid.epoch) == (self._cluster, self._epoch)

    def commit_record(self, transaction: str, receipts: Mapping[str, str]) -> Batch:
        """Return the write and the conditions that `transaction` adds to its commit. `receipts` is by resource name."""
        key = self._records + transaction.encode()
        conditions = Condition(key, expect_version=0), self._same_epoch, self._fence
        return Batch((Put(key, _commit_value(receipts)),), conditions)

    async def decide(self, transaction: str) -> bool:
        """Return True if `transaction` has a commit record. Otherwise ensure that it never gets one.

        The result is also False after all resources have confirmed a commit, when nothing is left to roll back.
        """
        key = self._records + transaction.encode()
        abort = Batch((Put(key, _ABORT),), (self._same_epoch, Condition(key, expect_version=0)))
        while not (result := await self._keys.write(abort)):
            if result.failed == 0:
                raise Unavailable(f"the keys under {DECISIONS_PREFIX} were deleted or replaced: run recovery again")
            if (record := await self._keys.read(Get(key))) is not None:
                return bool(record.value != _ABORT)
        return False

    async def forget(self, transaction: str) -> None:
        """Remove the commit record of a transaction that all its resources have committed."""
        await self._keys.write(Delete(self._records + transaction.encode()))

    async def records(self) -> list[KeyValue]:
        """Return all commit and abort records."""
        query = Range(self._records, prefix_end(self._records), 1_000)
        return [record async for record in scan_pages(query, self._keys.read)]

    def unconfirmed(self, record: KeyValue) -> dict[Xid, str]:
        """Return the xids that a commit record still waits for, each with its receipt or ""; none for an abort."""
        transaction = record.key.removeprefix(self._records).decode()
        head, *names = record.value.decode().split()
        receipts = dict(zip(names, head.split(",")[1:], strict=False))
        return {self.xid(transaction, name): receipts.get(name, "") for name in names}

    async def confirm(self, record: KeyValue, remaining: Mapping[Xid, str]) -> None:
        """Reduce a commit record to `remaining`, or remove it if none remain. A record that has changed is kept."""
        value = _commit_value({xid.resource: remaining[xid] for xid in remaining}) if remaining else None
        await self._keys.write(CompareAndSet(record.key, value, None, record.version))

    async def remove_aborts(self, records: Iterable[KeyValue]) -> None:
        """Remove the abort records among `records` in full batches.

        A paused client may resume at any time. It read the fence before it prepared, so a new fence stops its commit.
        """
        deletes = [Delete(record.key) for record in records if record.value == _ABORT]
        for end in range(ABORT_RECORDS_MAX, len(deletes) + 1, ABORT_RECORDS_MAX):
            await self._keys.write(Batch((Put(self._fence.key, b""), *deletes[end - ABORT_RECORDS_MAX : end]), ()))


def _key(cluster: str, name: str) -> bytes:
    """Return the key `name` in the decision log of `cluster`."""
    return f"{DECISIONS_PREFIX}{cluster}/{name}".encode()


def _commit_value(receipts: Mapping[str, str]) -> bytes:
    """Return the value of a commit record that waits for the resources in `receipts`, such as `commit,R1,R2 a b`.

    The receipts are part of the first word, which earlier releases skip.
    """
    head = ",".join(("commit", *receipts.values())).rstrip(",")
    return " ".join((head, *receipts)).encode()
