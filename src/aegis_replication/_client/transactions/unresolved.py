"""List unresolved transactions for operators, by combining the reports of all shards."""

import asyncio
import time
from collections.abc import Mapping
from typing import Literal

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS
from aegis_replication._core.transactions.commands import TransactionId, Unsettled, UnsettledPart, format_id, primary_of
from aegis_replication.errors import AegisError, PermissionDenied, Unauthenticated


class UnsettledTransaction(msgspec.Struct, frozen=True):
    """A transaction over several shards that holds locks, or whose commit is still on record."""

    id: str
    state: Literal["prepared", "committed", "unknown"]  # prepared: no commit is on record; unknown: a silent anchor
    age_ms: int  # from the stamp of its oldest entry to now, by this machine's clock
    anchor: GroupId  # the shard that decides it
    shards: tuple[GroupId, ...]  # that hold its locks, or have not confirmed its commit
    locks: int  # how many keys and ranges it has locked
    keys: tuple[bytes, ...]  # up to ten of these for each shard, cut after 100 bytes


class UnsettledTransactions(msgspec.Struct, frozen=True):
    """The unsettled transactions of a cluster, the oldest first, and the shards that could not be asked."""

    transactions: tuple[UnsettledTransaction, ...] = ()
    silent_shards: dict[GroupId, str] = {}  # why each gave no answer


async def find_unsettled(
    groups: Mapping[GroupId, Group], only: TransactionId | None, seconds: float
) -> UnsettledTransactions:
    """Ask the leaders of all shards for their unsettled transactions, or `only` for one.

    Raises ShardSplit, PermissionDenied or Unauthenticated.
    """
    found: dict[TransactionId, dict[GroupId, UnsettledPart]] = {}
    silent: dict[GroupId, str] = {}

    async def ask(shard: GroupId) -> None:
        """Record one shard's report or error."""
        try:
            parts = await groups[shard].read(Unsettled(only), READ_OPTIONS[QUORUM], seconds, "list transactions")
        except ShardSplit, PermissionDenied, Unauthenticated:
            raise
        except AegisError as error:
            silent[shard] = str(error)
            return
        for part in parts:
            found.setdefault(part.transaction, {})[shard] = part

    await asyncio.gather(*map(ask, groups))
    rows = [_merge_reports(transaction, parts, silent) for transaction, parts in found.items()]
    return UnsettledTransactions(tuple(sorted(rows, key=lambda row: -row.age_ms)), dict(sorted(silent.items())))


def _merge_reports(
    transaction: TransactionId, parts: Mapping[GroupId, UnsettledPart], silent: Mapping[GroupId, str]
) -> UnsettledTransaction:
    """Merge the shards' reports about one transaction."""
    anchor = primary_of(transaction)
    return UnsettledTransaction(
        id=format_id(transaction),
        state="committed" if anchor in parts else "unknown" if anchor in silent else "prepared",
        age_ms=max(time.time_ns() // 1_000_000 - min(part.since_ms for part in parts.values()), 0),
        anchor=anchor,
        shards=tuple(sorted({each for shard, part in parts.items() for each in part.untold or (shard,)})),
        locks=sum(part.locks for part in parts.values()),
        keys=tuple(sorted({key for part in parts.values() for key in part.keys})),
    )
