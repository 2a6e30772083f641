"""Transactions on keys that also commit in an external database: docs/how-to/external-resources.md."""

import asyncio
from collections import Counter
from random import Random

import aegis_replication as aegis
from aegis_replication.errors import Unavailable
from aegis_replication.transaction import DECISIONS_PREFIX, RecoveryReport, Transaction
from tests.lifecycle.clients.bank import SETTLED, Bank, book
from tests.lifecycle.clients.books import Transfer, View
from tests.lifecycle.processes import CURRENT
from tests.lifecycle.record import Invariant

FOLLOWS = Invariant("a resource follows the decision")


class Resources(Bank):
    name = "resources"
    other_keys = (DECISIONS_PREFIX,)

    def start(self) -> None:
        self._database = Database(self.random)
        super().start()

    async def send(self, db: aegis.Client, transfer: Transfer, timeout: float) -> None:
        async def enlist_and_book(tx: Transaction) -> None:
            self._database.transfers[await tx.enlist(self._database)] = transfer
            await book(transfer, tx)

        await db.transact(enlist_and_book, timeout=timeout)

    def can_be_in_doubt(self) -> bool:
        return bool(self.op.nodes.leading)

    def in_doubt(self) -> set[object]:
        """Return the prepared transactions of the shards, and this cluster's in the external database."""
        database = self._database
        xids = {xid for xid in database.prepared if database.transfers[xid].cluster == self.op.cluster}
        return super().in_doubt() | xids

    async def tidy_up(self, db: aegis.Client) -> None:
        await super().tidy_up(db)
        await self._recover(db, self.random.choice([0, 0.3, 1]))

    async def _recover(self, db: aegis.Client, grace: float) -> RecoveryReport:
        report = await db.recover_resources([self._database], grace=grace)
        self.count("xids committed by a recovery", len(report.committed))
        self.count("xids rolled back by a recovery", len(report.rolled_back))
        return report

    async def check_end(self) -> None:
        """Finish all xids, and check that the external database has exactly the transfers that the accounts have."""
        await super().check_end()
        await self.op.ask(SETTLED, self._finish_all)
        for each in self.books.transfers:
            booked, count = {*each.expected.values()} or {0}, self._database.committed[each.number]
            if booked != {count}:
                if count > 1 or not (each.may_vanish if count else each.may_return):
                    self.record.violate(FOLLOWS, f"it has committed {count} of {each}")
                self.count("excused: differences after a restore or recovery")

    async def _finish_all(self, db: aegis.Client) -> None:
        report, view = await self._recover(db, 0), await self.audit(db)
        for xid in report.foreign:
            self._finish_by_hand(xid, view)
        if not report.is_complete or self._database.prepared:
            raise Unavailable(f"the xids {self._database.prepared} are prepared after {report}")

    def _finish_by_hand(self, xid: str, view: View) -> None:
        """Commit a foreign transaction if any of its changes is there. Only a transfer's last attempt can have any."""
        transfer = self._database.transfers[xid]
        if transfer.cluster == self.op.cluster:
            self.record.violate(FOLLOWS, f"{xid} is foreign in its own cluster")
        *_, last = [each for each, other in self._database.transfers.items() if other is transfer]
        is_booked = any(transfer.number in statement.counts for statement in view.values())
        self._database.finish(xid, is_committed=xid == last and is_booked)
        self.count("xids finished by hand")


class Database:
    """A stand-in for an external database. It outlasts every fault, but some commits of the tellers fail."""

    name = "orders"

    def __init__(self, random: Random) -> None:
        self.transfers: dict[str, Transfer] = {}  # by xid
        self.prepared: set[str] = set()
        self.committed: Counter[int] = Counter()  # by the transfer's number
        self._random = random

    async def begin(self, xid: str) -> str:
        return xid

    async def prepare(self, xid: str) -> None:
        self.prepared.add(xid)
        await self._travel()

    async def commit(self, xid: str) -> None:
        await self._travel()
        if CURRENT.get() and self._random.random() < 0.15:
            raise ConnectionError
        self.finish(xid, is_committed=True)

    async def rollback(self, xid: str) -> None:
        await self._travel()
        self.finish(xid, is_committed=False)

    async def recover(self) -> list[str]:
        listed = sorted(self.prepared)
        await self._travel()
        return listed

    def finish(self, xid: str, *, is_committed: bool) -> None:
        if xid in self.prepared:
            self.prepared.remove(xid)
            self.committed[self.transfers[xid].number] += is_committed

    async def _travel(self) -> None:
        """Take the time of a packet, at which the calling teller may stall."""
        if process := CURRENT.get():
            process.tell("packet")
        await asyncio.sleep(self._random.uniform(0.001, 0.01))
