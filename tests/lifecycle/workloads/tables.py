"""The guarantees of `shard_by`: invoices with generated ids in a sharded table, and prices in a shared one."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import NamedTuple

import aegis_replication as aegis
from aegis_replication.errors import CommandFailed, PartlyApplied, Unavailable
from tests.lifecycle.clients.programs import Instance
from tests.lifecycle.clients.workload import Workload
from tests.lifecycle.loss import Loss
from tests.lifecycle.plan import PREFIXES
from tests.lifecycle.record import Invariant
from tests.lifecycle.sqlite_engine import AddPrice, AllInvoices, Bill, Invoices, Prices

ROWS_KEPT = Invariant("each row is found once, also by its key")
IDS_UNIQUE = Invariant("generated ids never repeat")
SHARED_EQUAL = Invariant("shared tables are equal in all shards")
OWN_ROWS_ONLY = Invariant("a command writes only the rows of its keys")

TENANTS = [f"{prefix}/tenant{number}" for prefix in PREFIXES for number in range(2)]


class Invoice(NamedTuple):
    """An acknowledged invoice."""

    id: int
    tenant: str
    position: int  # of its acknowledgement


class Tables(Workload):
    """Clerks that write invoices and prices, and read them back. Each number or version is a position of the record."""

    name = "tables"
    runs_on = ("engine",)
    share = 4  # because few seeds have an engine
    favours: Mapping[str, float] = {"found": 3, "adopt": 6, "enable_shards": 8, "split": 6, "join": 2, "back_up": 3}

    def start(self) -> None:
        self._invoices: dict[int, Invoice] = {}  # by number
        self._prices: dict[int, int] = {}  # the position at which each version was acknowledged
        self._torn_until = 0  # an earlier version may be in only some shards, after a recovery
        for number in range(2):
            self.launch(f"clerk {number}", self._work)

    def split_keys(self) -> list[str]:
        return TENANTS

    async def _work(self, clerk: Instance) -> None:
        steps = [self._bill, self._add_price, self._audit, self._bill_another_tenant]
        while True:
            await asyncio.sleep(self.random.uniform(0, 1))
            [step] = self.random.choices(steps, [10, not self.op.is_judging_progress, 2, 1])
            if not clerk.is_current or (step == self._bill_another_tenant and not self._has_rules()):
                step = self._bill
            with clerk.attempt(PartlyApplied):
                await step(clerk.db)

    async def _bill(self, db: aegis.Client) -> None:
        tenant, number, cluster = self.random.choice(TENANTS), self.record.position(), self.op.cluster
        may_be_refused = self.op.has_stray_row
        try:
            generated = await db.call(Bill(tenant, number))
        except CommandFailed as error:
            if error.kind != "MisplacedRow" or not (may_be_refused or self.op.has_stray_row):
                raise
            return
        if cluster == self.op.cluster:
            self._invoices[number] = Invoice(generated, tenant, self.record.position())
            self._require_unique(each.id for each in self._invoices.values())
            self.count("invoices")

    async def _add_price(self, db: aegis.Client) -> None:
        version, cluster = self.record.position(), self.op.cluster
        try:
            await db.call_all(AddPrice(version))
        except CommandFailed as error:
            prices = await db.query_all(Prices())
            if not (self._torn_until and len({*map(tuple, prices)}) > 1):
                self.record.violate(SHARED_EQUAL, f"{error}; the shards have {prices}")
            self.count("excused: prices refused because shards differ after a recovery")
            return
        if cluster == self.op.cluster:
            self._prices[version] = self.record.position()
            self.count("prices")

    def _has_rules(self) -> bool:
        """Return whether every leader refuses a command that breaks a rule."""
        return bool(self.op.sharding) and all(node.home for node in self.op.members)

    async def _bill_another_tenant(self, db: aegis.Client) -> None:
        tenant, other = self.random.sample(TENANTS, 2)
        try:
            await db.call(Bill(tenant, self.record.position(), other))
        except CommandFailed:
            self.count("refused invoices")
        else:
            self.record.violate(OWN_ROWS_ONLY, f"{tenant} has stored an invoice of {other}")

    async def _audit(self, db: aegis.Client) -> list[list[int]]:
        """Check that the tables hold what was acknowledged before, and return the prices of each shard."""
        invoices, versions, cluster = self._invoices.copy(), {*self._prices}, self.op.cluster
        tenant = self.random.choice(TENANTS)
        own = await db.query(Invoices(tenant))
        rows = [*chain.from_iterable(await db.query_all(AllInvoices()))]
        prices = await db.query_all(Prices())
        if cluster == self.op.cluster:
            lost = {(each.id, number) for number, each in invoices.items()} - {*rows}
            lost |= {(each.id, number) for number, each in invoices.items() if each.tenant == tenant} - {*own}
            if twice := _repeated(number for _, number in rows) or lost:
                self.record.violate(ROWS_KEPT, f"the invoices {twice} are lost or repeated")
            self._require_unique(generated for generated, _ in rows)
            if lacking := [versions - {*each} for each in prices if not versions <= {*each}]:
                self.record.violate(SHARED_EQUAL, f"shards lack the prices {lacking}")
            self.count("audits")
        return prices

    def _require_unique(self, ids: Iterable[int]) -> None:
        if repeated := _repeated(ids):
            self.record.violate(IDS_UNIQUE, f"several invoices have the ids {repeated}")

    def on_new_cluster(self, loss: Loss) -> None:
        super().on_new_cluster(loss)
        self._invoices = {
            number: each for number, each in self._invoices.items() if each.position < loss.kept_before(each.tenant)
        }
        self._prices = {version: at for version, at in self._prices.items() if at < loss.since and loss.is_restore}
        if not loss.is_restore:
            self._torn_until = self.record.position()

    async def check_new_cluster(self) -> None:
        await self.op.ask(ROWS_KEPT, self._audit)

    async def check_end(self) -> None:
        async def check(db: aegis.Client) -> None:
            prices = {(*(each for each in shard if each > self._torn_until),) for shard in await self._audit(db)}
            if len(prices) > 1:  # a dead clerk's transaction may still be ending
                raise Unavailable(f"the shards have the prices {prices}")

        await self.op.ask(SHARED_EQUAL, check)


def _repeated(values: Iterable[int]) -> list[int]:
    return [value for value, count in Counter(values).items() if count > 1]
