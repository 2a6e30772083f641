"""The workload "bank": simulated clients move money in transactions, and add up all accounts in others."""

from collections.abc import Sequence
from random import Random
from typing import Any, Final

from aegis_replication._base.ids import GroupId
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.workload import Ask, Client
from aegis_replication.state_machine import commands

ACCOUNTS: Final = tuple(b"account/%d" % number for number in range(4))
OPENING_BALANCE: Final = 100

View = dict[bytes, tuple[int, int]]
"""A transaction's read set: the balance and version of each account. Version 0 means that the account is absent."""


def is_bank(random: Random) -> bool:
    """Draw whether this run uses the bank workload, as one in ten does."""
    return random.random() < 0.1


class BankAsk(Ask, frozen=True):
    """One request of a transaction. It is checked by the sum of all accounts, not by a per-key history."""

    client: int = 0
    audited: int | None = None  # of a commit: the sum that its transaction read


class BankWorkload:
    """Generates optimistic transactions as the client does: reads, then one batch conditional on those reads."""

    def __init__(self, groups: Sequence[GroupId]) -> None:
        self._groups = list(groups)
        self._reads_by_client: dict[int, View] = {}  # of each client's transaction

    def choose(self, client: Client, random: Random) -> Ask:
        """Return the next request of the client's transaction: a read or the commit."""
        group = self._groups[client.index % len(self._groups)]
        view = self._reads_by_client.setdefault(client.index, {})
        missing = [account for account in ACCOUNTS if account not in view]
        if missing:
            read = commands.GetMany(ACCOUNTS) if random.random() < 0.5 else commands.Get(missing[0])
            return BankAsk(group, read, (), is_query=True, client=client.index)
        self._reads_by_client[client.index] = {}
        if not all(version for _, version in view.values()):
            return self._make_commit_request(client, group, view, dict.fromkeys(ACCOUNTS, OPENING_BALANCE))
        if random.random() < 0.4:
            return self._make_commit_request(
                client, group, view, {}, audited=sum(balance for balance, _ in view.values())
            )
        payer, payee = random.sample(ACCOUNTS, 2)
        amount = random.randint(0, view[payer][0])
        checked = {payer: view[payer], payee: view[payee]}
        written = {payer: view[payer][0] - amount, payee: view[payee][0] + amount}
        return self._make_commit_request(client, group, checked, written)

    def _make_commit_request(
        self, client: Client, group: GroupId, read: View, written: dict[bytes, int], *, audited: int | None = None
    ) -> Ask:
        puts = [commands.Put(account, b"%d" % balance) for account, balance in written.items()]
        conditions = [commands.Condition(account, expect_version=version) for account, (_, version) in read.items()]
        return BankAsk(group, commands.batch(puts, conditions), (), client=client.index, audited=audited)

    def learn(self, asked: Ask, result: Any) -> None:
        """Record what was read. Raises InvariantBroken if an atomic read or a committed audit has the wrong sum."""
        assert isinstance(asked, BankAsk), "a request that no bank made"
        if isinstance(asked.body, commands.Batch):
            if result[0] and asked.audited is not None:
                _check_total(asked.audited, "a committed transaction")
            return
        is_whole = isinstance(asked.body, commands.GetMany)
        found = zip(ACCOUNTS, result, strict=True) if is_whole else [(asked.body.key, result)]
        seen = {account: (0, 0) if item is None else (int(item[0]), item[1]) for account, item in found}
        if is_whole and any(version for _, version in seen.values()):
            _check_total(sum(balance for balance, _ in seen.values()), "one moment")
        self._reads_by_client.setdefault(asked.client, {}).update(seen)

    def read_all(self) -> list[Ask]:
        """Return a read request for each account."""
        return [Ask(group, commands.Get(account), (), is_query=True) for group in self._groups for account in ACCOUNTS]


def _check_total(total: int, what: str) -> None:
    if total != OPENING_BALANCE * len(ACCOUNTS):
        raise InvariantBroken("no money is lost", f"{what} shows {total} in {len(ACCOUNTS)} accounts")
