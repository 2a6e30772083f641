"""The workload "bank": transactions move money between accounts, and others add all accounts up meanwhile."""

import asyncio
from collections import Counter, defaultdict
from random import Random
from typing import Final

from aegis_replication._client.client import Client
from aegis_replication._core.protocol.status import TransactionStatus, parse_status
from aegis_replication.errors import Conflict, DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired
from aegis_replication.state_machine.commands import KeyValue

OPENING_BALANCE: Final = 100
ANOMALIES_MAX: Final = 20  # kept for the report
SAMPLE_SECONDS: Final = 0.1  # between two samples of lock ages


class Bank:
    """The accounts and transaction outcomes of one run."""

    def __init__(self, accounts: int) -> None:
        self.accounts = [f"account/{number}" for number in range(accounts)]
        self.ended: Counter[str] = Counter()  # transactions: "committed", "aborted", "unknown"
        self.first_wrong_audit = ""  # describes the first audit with a wrong total
        self.committed_audits = 0  # that were committed
        self.anomalies: list[str] = []  # what committed transactions did that no serial order in real time explains
        self.lock_age_ms_max = 0
        # By account: the versions that committed transfers have overwritten, and the newest of them.
        self._overwritten_versions: defaultdict[bytes, set[int]] = defaultdict(set)
        self.newest_overwritten: dict[bytes, int] = {}

    async def open(self, database: Client) -> None:
        """Give every account its opening balance."""
        async with database.transaction() as tx:
            for account in self.accounts:
                await tx.put(account, str(OPENING_BALANCE))

    async def audit(self, database: Client, *, one_by_one: bool = False) -> None:
        """Sum all accounts in a transaction, and check the total if the transaction commits."""
        outdated = dict(self.newest_overwritten)
        async with database.transaction() as tx:
            if one_by_one:
                found = [await tx.get(account) for account in self.accounts]
            else:
                found = await tx.get_many(self.accounts)
        self.committed_audits += 1
        self.check_reads(found, outdated)
        total, due = sum(map(_balance, found)), OPENING_BALANCE * len(self.accounts)
        if total != due and not self.first_wrong_audit:
            self.first_wrong_audit = f"the accounts held {total} instead of {due}: {[_balance(item) for item in found]}"

    def check_reads(self, found: list[KeyValue | None], outdated: dict[bytes, int]) -> None:
        """Note an anomaly if a committed transaction has read a version that was `outdated` before it began."""
        for item in filter(None, found):
            if item.version <= outdated.get(item.key, 0):
                self._record_anomaly(f"stale read: version {item.version} of {item.key!r} had been overwritten before")

    def check_writes(self, found: list[KeyValue | None]) -> None:
        """Record the versions that a committed transfer overwrote. A version overwritten twice is a lost update."""
        for item in filter(None, found):
            if item.version in self._overwritten_versions[item.key]:
                self._record_anomaly(f"lost update: version {item.version} of {item.key!r} was overwritten twice")
            self._overwritten_versions[item.key].add(item.version)
            self.newest_overwritten[item.key] = max(item.version, self.newest_overwritten.get(item.key, 0))

    def _record_anomaly(self, anomaly: str) -> None:
        """Keep an anomaly for the report, unless there are many."""
        if len(self.anomalies) < ANOMALIES_MAX:
            self.anomalies.append(anomaly)

    async def sample_lock_ages(self, database: Client) -> None:
        """Note the age of the oldest lock that any shard's leader reports, until cancelled."""
        while True:
            for node in await database.status():
                for group in parse_status(node.report).groups.values():
                    if group.is_leader and isinstance(group.transactions, TransactionStatus):
                        self.lock_age_ms_max = max(self.lock_age_ms_max, group.transactions.oldest_lock_ms)
            await asyncio.sleep(SAMPLE_SECONDS)


class BankClient:
    """A client that runs one transaction at a time: mostly transfers, sometimes an audit."""

    def __init__(self, bank: Bank, database: Client, random: Random) -> None:
        self._bank, self._database, self._random = bank, database, random

    async def run_one(self) -> None:
        """Run one transaction, and count its outcome."""
        outcome = "committed"
        try:
            if self._random.random() < 0.2:
                await self._bank.audit(self._database, one_by_one=self._random.random() < 0.1)
            else:
                await self._transfer()
        except Conflict:
            outcome = "aborted"
        except OutcomeUnknown, SessionExpired:
            outcome = "unknown"
        except Retryable, DeadlineExceeded:  # nobody led, or answered: nothing was written
            outcome = "aborted"
        self._bank.ended[outcome] += 1

    async def _transfer(self) -> None:
        payer, payee = self._random.sample(self._bank.accounts, 2)
        outdated = dict(self._bank.newest_overwritten)
        async with self._database.transaction() as tx:
            found = await tx.get_many([payer, payee])
            amount = self._random.randint(1, max(1, _balance(found[0])))
            await tx.increment(payer, -amount)
            await tx.increment(payee, amount)
        self._bank.check_reads(found, outdated)
        self._bank.check_writes(found)


def _balance(item: KeyValue | None) -> int:
    return 0 if item is None else int(item.value)
