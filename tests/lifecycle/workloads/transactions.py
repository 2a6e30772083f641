"""Transactions on keys, by `batch` and by `transact`: docs/how-to/transactions.md. `books` has the invariants."""

from functools import partial

import aegis_replication as aegis
from tests.lifecycle.clients.bank import Bank, book
from tests.lifecycle.clients.books import Transfer


class Transactions(Bank):
    name = "transactions"

    async def send(self, db: aegis.Client, transfer: Transfer, timeout: float) -> None:
        if self.random.random() < 0.67:
            await db.transact(partial(book, transfer), timeout=timeout)
            return
        batch = db.batch()
        for account, amount in transfer.amounts.items():
            batch.increment(account, amount).increment(f"{account}{transfer.number}")
        await batch.commit(timeout=timeout)
