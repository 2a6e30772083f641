"""The workload "append": transactions and snapshots read lists that are stored as ranges of keys.

Each append inserts a key that no other transaction touches, so only the validation of ranges keeps the lists in order.
"""

import asyncio
from itertools import count
from random import Random
from typing import Final

from aegis_replication._client.client import Client
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication._tools.verify.append_history import ListRead, TransactionAttempt, find_anomalies
from aegis_replication._tools.verify.bank import ANOMALIES_MAX
from aegis_replication.errors import Compacted, DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired

LIST_LENGTH_MAX: Final = 30  # a list of this length is replaced by a new one


class AppendLists:
    """The lists and the history of one run."""

    def __init__(self, lists: int) -> None:
        self.names = list(range(lists))  # of the lists in use
        self.history: list[TransactionAttempt] = []
        self.clock = count(1)
        self.snapshots = 0
        self.anomalies: list[str] | None = None  # None until the history is checked

    def replace_list(self, name: int) -> None:
        """Replace a list that is in use by an empty one."""
        if name in self.names:
            self.names[self.names.index(name)] += len(self.names)

    async def check(self, database: Client) -> None:
        """Read the final lists, and check the history against them."""
        final: dict[int, list[int]] = {}
        async for item in database.scan(prefix="list/"):
            final.setdefault(int(item.key.split(b"/")[1]), []).append(int(item.value))
        self.anomalies = (await asyncio.to_thread(find_anomalies, self.history, final))[:ANOMALIES_MAX]


class AppendClient:
    """A client that runs one transaction or snapshot at a time."""

    def __init__(self, lists: AppendLists, database: Client, random: Random) -> None:
        self._lists, self._database, self._random = lists, database, random

    async def run_one(self) -> None:
        """Run one snapshot, or one transaction with its retries, and record each attempt."""
        lists, random = self._lists, self._random
        names = random.sample(lists.names, random.randint(1, min(3, len(lists.names))))
        attempts: list[TransactionAttempt] = []

        async def work(tx: Transaction) -> None:
            """Read the lists, and append to some."""
            attempts.append(attempt := TransactionAttempt(next(lists.clock)))
            for name in names:
                attempt.reads.append(seen := await self._read(tx, name))
                if seen.length >= LIST_LENGTH_MAX:
                    lists.replace_list(name)
                elif random.random() < 0.6:
                    attempt.appends.append(name)
                    await tx.put(f"list/{name}/{seen.length:04}/{attempt.id}", str(attempt.id))

        try:
            if random.random() < 0.15:
                attempts.append(TransactionAttempt(next(lists.clock)))
                async with self._database.snapshot(prefix="list/") as view:
                    attempts[-1].reads = [await self._read(view, name) for name in names]
                lists.snapshots += 1
            else:
                await self._database.transact(work)
            attempts[-1].outcome = "committed"
        except (OutcomeUnknown, SessionExpired):
            attempts[-1].outcome = "unknown"
        except (Retryable, DeadlineExceeded, Compacted):
            pass  # nothing was written
        attempts[-1].ended = next(lists.clock)
        lists.history += attempts

    async def _read(self, reader: Transaction | Snapshot, name: int) -> ListRead:
        """Read a list by a count, by its last key, or by a scan in either direction."""
        prefix, how = f"list/{name}/", self._random.choice(("count", "last", "forward", "reverse"))
        if how == "count":
            return ListRead(name, await reader.count(prefix=prefix))
        if how == "last":
            for item in (await reader.list(prefix=prefix, limit=1, reverse=True)).items:
                return ListRead(name, int(item.key.split(b"/")[2]) + 1, (int(item.value),))
            return ListRead(name, 0)
        elements = [
            int(item.value) async for item in reader.scan(prefix=prefix, page_size=12, reverse=how == "reverse")
        ]
        return ListRead(name, len(elements), tuple(reversed(elements) if how == "reverse" else elements))
