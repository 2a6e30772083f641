"""Two small storage engines whose shards can split. `Controls` hold or break their methods."""

import json
from contextlib import contextmanager
from copy import deepcopy

import msgspec

from aegis_replication.errors import CommandFailed
from aegis_replication.storage_engine import Command, NotYet, Query, Splittable, TransactionalEngine, handles
from tests.support.storage_engines import Controlled

ACCOUNT_BYTES = 1000  # what `sizes` reports for each account
NAMES = [f"account-{number:02}" for number in range(20)]


class Summary(msgspec.Struct):
    """All that an engine holds, whether its shard owns it or not."""

    balances: dict[str, int]
    version: int


class Deposit(Command[int], tag=1):
    """Return the new balance. It is refused if that would be negative, or if another shard owns the account."""

    name: str
    amount: int = 1


class Fill(Command[None], tag=2):
    """Deposit 1 in each of these accounts that the shard owns."""

    names: list[str]


class Migrate(Command[Summary], tag=3):
    """Raise the version, which belongs to no key."""


class Balance(Query[int], tag=4):
    """Wait until an account holds `at_least`, and return its balance."""

    name: str
    at_least: int = 0


class Summarize(Query[Summary], tag=5):
    """Wait until the shard has reached `version`, and return its state."""

    version: int = 0


class FixedLedger(Controlled):
    """A plain engine in memory. It has the methods of Splittable, but not the base, so it can't split."""

    kind = "ledger"
    accounts_per_prune = 8

    def open(self, directory):
        self.enter("open")
        self.path = directory / "state"
        stored = json.loads(self.path.read_text()) if self.path.exists() else ({}, 0, {})
        self.balances, self.version, self.metadata = stored

    def dump(self):
        return json.dumps([self.balances, self.version, self.metadata])

    def checkpoint(self, directory):
        self.enter("checkpoint")
        text = self.dump()
        return lambda: (self.enter("copy"), (directory / "state").write_text(text))

    def close(self):
        self.enter("close")

    def digest(self):
        return json.dumps([self.balances, self.version], sort_keys=True).encode()

    @contextmanager
    def trial(self):
        before = deepcopy((self.balances, self.version))
        try:
            yield
        finally:
            self.balances, self.version = before

    @handles(Deposit)
    def deposit(self, command):
        self.enter("deposit")
        if not self.replica.owns(command.name):
            raise CommandFailed("WrongShard", f"another shard owns {command.name}")
        if (balance := self.balances.get(command.name, 0) + command.amount) < 0:
            raise CommandFailed("Overdrawn", f"{command.name} would hold {balance}")
        self.balances[command.name] = balance
        return balance

    @handles(Fill)
    def fill(self, command):
        for name in filter(self.replica.owns, command.names):
            self.balances[name] = self.balances.get(name, 0) + 1

    @handles(Migrate)
    def migrate(self, command):
        self.enter("migrate")
        self.version += 1
        return Summary(dict(self.balances), self.version)

    @handles(Balance)
    def balance(self, query):
        self.enter("query")
        if (balance := self.balances.get(query.name, 0)) < query.at_least:
            raise NotYet
        return balance

    @handles(Summarize)
    def summarize(self, query):
        self.enter("query")
        if self.version < query.version:
            raise NotYet
        return Summary(dict(self.balances), self.version)

    def prune(self, after):
        self.enter("prune")
        names = sorted(name for name in self.balances if after is None or name > after)[: self.accounts_per_prune]
        for name in names:
            if not self.replica.owns(name):
                del self.balances[name]
        return names[-1] if names else None

    def sizes(self):
        self.enter("sizes")
        return [(name, ACCOUNT_BYTES) for name in self.balances]


class FixedDurableLedger(FixedLedger, TransactionalEngine):
    """A transactional engine that can't split. Each commit replaces its file."""

    def begin(self):
        pass

    def commit(self):
        draft = self.path.with_suffix(".new")
        draft.write_text(self.dump())
        draft.replace(self.path)
        self.enter("committed")

    def save_metadata(self, changes):
        for key, value in changes.items():
            if value is None:
                self.metadata.pop(key.hex(), None)
            else:
                self.metadata[key.hex()] = value.hex()

    def load_metadata(self):
        return {bytes.fromhex(key): bytes.fromhex(value) for key, value in self.metadata.items()}

    def flush(self):
        self.enter("flush")


class Ledger(FixedLedger, Splittable):
    """The plain engine that can split."""


class DurableLedger(FixedDurableLedger, Splittable):
    """The transactional engine that can split."""
