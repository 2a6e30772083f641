"""Exactly-once retries: single writes that aren't idempotent, and lose their replies. `books` has the invariants."""

from collections.abc import Mapping

import aegis_replication as aegis
from aegis_replication.errors import Unavailable
from tests.lifecycle.clients.bank import Bank
from tests.lifecycle.clients.books import Transfer
from tests.lifecycle.engines import Book, can_meet_typo
from tests.lifecycle.plan import RECORDED_ENGINE


class Retries(Bank):
    name = "retries"
    runs_on = ("keys", "engine")
    favours: Mapping[str, float] = {"enable_shards": 4, "split": 3, "merge": 3, "move": 2, "change_store": 2}
    shard_counts = (1, 2)
    account_counts = (1,)
    lost_reply_share = 0.4

    async def send(self, db: aegis.Client, transfer: Transfer, timeout: float) -> None:
        [account] = transfer.amounts
        has_typos = self.op.plan.state_machine == RECORDED_ENGINE
        if has_typos and self.op.is_judging_progress and can_meet_typo(transfer.number):
            raise Unavailable("the teller omits this write, because a leader hands over after an exception")
        if self.op.plan.state_machine:
            await db.call(Book(account, transfer.number, 0), timeout=timeout)
        else:
            await db.increment(f"{account}{transfer.number}", timeout=timeout)
