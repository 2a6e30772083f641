"""Transactions of a storage engine's commands, some of which a handler refuses. `books` has the invariants."""

import aegis_replication as aegis
from tests.lifecycle.clients.bank import Bank, commit
from tests.lifecycle.clients.books import Transfer
from tests.lifecycle.engines import Book


class EngineTransactions(Bank):
    name = "engine_transactions"
    locks_shards = True
    runs_on = ("engine",)
    share = 4  # because few seeds have an engine

    async def send(self, db: aegis.Client, transfer: Transfer, timeout: float) -> None:
        commands = [Book(account, transfer.number, amount) for account, amount in transfer.amounts.items()]
        await commit(db, commands, timeout)
