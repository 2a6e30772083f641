"""The base of the workloads whose tellers move money between accounts, and die or freeze within their commits.

In the built-in store, the key ACCOUNT holds a balance, and ACCOUNT + NUMBER says how often that transfer was booked.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import aegis_replication as aegis
from aegis_replication._core.services.common import lock_waits_of
from aegis_replication._core.transactions.intents import Intents
from aegis_replication._server.offline.backup_contents import BackupKeys
from aegis_replication.errors import AegisError, CommandFailed, NotEverywhere, OutcomeUnknown, Unavailable
from aegis_replication.storage.backup_file import BackupReader
from aegis_replication.transaction import Transaction, TransactionCoordinator
from tests.lifecycle.clients.books import Books, Transfer, View
from tests.lifecycle.clients.programs import Instance
from tests.lifecycle.clients.workload import Workload
from tests.lifecycle.engines import AMOUNT_MAX, TYPO, Book, Put, Show, Statement
from tests.lifecycle.loss import Loss
from tests.lifecycle.plan import PREFIXES
from tests.lifecycle.processes import after, now
from tests.lifecycle.record import Invariant

SETTLED = Invariant("no transaction stays in doubt")

TELLERS = 3


class Bank(Workload):
    """Tellers, and audits of their accounts. A subclass says how a transfer is sent."""

    favours: Mapping[str, float] = {
        "found_with_shards": 10,
        "enable_shards": 6,
        "restore": 3,
        "recover": 5,
        "split": 2,
        "merge": 2,
        "move": 2,
        "back_up": 3,
    }
    shard_counts = (2, 3)
    account_counts: Sequence[int] = (2, 2, 3, 4)  # from which each transfer draws its own
    other_keys: Sequence[str] = ()  # that each transfer writes beside its accounts
    lost_reply_share = 0.06
    locks_shards = False  # whether a transfer makes all other writes to its shards wait, as an audit can

    async def send(self, db: aegis.Client, transfer: Transfer, timeout: float) -> None:
        """Book a transfer in all its accounts."""
        raise NotImplementedError

    def start(self) -> None:
        self.accounts = [f"{prefix}{{{prefix}}}/{self.name}/" for prefix in PREFIXES]  # a tag keeps each in one shard
        self.books = Books(self.record)
        self._rush_until, self._rush = 0.0, asyncio.Event()
        self._stalled: asyncio.Event | None = None  # while the operator waits for a teller to stall
        self._counted: set[object] = set()
        for number in range(TELLERS):
            self.launch(f"teller {number}", self._work)

    def split_keys(self) -> list[str]:
        return self.accounts

    # --- the tellers ---

    async def _work(self, teller: Instance) -> None:
        random, teller.on_packet = self.random, partial(self._stall_perhaps, teller)
        while True:
            with teller.attempt(CommandFailed, NotEverywhere):
                if not teller.is_current or (random.random() < 0.06 and not self.op.is_judging_progress):
                    await self.audit(teller.db)
                elif random.random() < 0.12:
                    await self.tidy_up(teller.db)
                elif not (self.locks_shards and self.op.is_judging_progress):
                    await self._transfer(teller)
            if now() > self._rush_until:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._rush.wait(), random.uniform(0, 4))
            await asyncio.sleep(random.uniform(0, 0.25))

    async def _transfer(self, teller: Instance) -> None:
        """Draw a transfer, and send it. Some lose their replies, and some are cancelled."""
        random = self.random
        payer, *payees = random.sample(self.accounts, random.choice(self.account_counts))
        amounts = {each: random.randint(1, AMOUNT_MAX + 5) for each in payees}
        amounts[payer] = -sum(amounts.values())
        transfer = self.books.begin(amounts, [*amounts, *self.other_keys])
        self.record.log(f"{teller.name} begins transfer {transfer.number}: {amounts}")
        if random.random() < self.lost_reply_share:
            self.count("broken connections")
            after(2 ** random.uniform(-11, -7), teller.lose_replies, 2 ** random.uniform(-4, 2))
        try:
            async with asyncio.timeout(random.uniform(0, 0.05) if random.random() < 0.05 else None) as limit:
                await self.send(teller.db, transfer, random.choice([0.3, 1, 3, 10]))
        except OutcomeUnknown as error:
            self._end(transfer, "settled", is_applied=bool(await error.settle(timeout=10)))
        except AegisError as error:
            self._end(transfer, "failed", is_applied=isinstance(error, NotEverywhere))
            if TYPO in str(error):
                self.count("transfers refused for a typo")
                raise CommandFailed("Typo", TYPO) from error  # any other exception of a handler ends the run
            raise
        except TimeoutError:
            assert limit.expired(), transfer
            self.count("transfers cancelled")
            raise Unavailable("the teller has cancelled its transfer") from None
        else:
            self._end(transfer, "acknowledged", is_applied=True)

    def _end(self, transfer: Transfer, outcome: str, *, is_applied: bool) -> None:
        self.count(f"transfers {outcome}")
        self.record.log(f"{self.name}: transfer {transfer.number} is {outcome}, {is_applied=}")
        self.books.end(transfer, is_applied=is_applied, is_settled=outcome == "settled")

    async def tidy_up(self, db: aegis.Client) -> None:
        """Resolve a transaction by hand, although its teller may still be working on it."""
        found = await db.unsettled_transactions()
        for each in found.transactions[:1]:
            await db.resolve_transaction(each.id)
            self.count("transactions resolved by hand")

    # --- transactions in doubt ---

    def in_doubt(self) -> set[object]:
        """Return the transactions that are prepared somewhere."""
        return {each for intents in self._intents() for each in intents.prepared}

    def is_half_applied(self) -> bool:
        """Return whether a transaction has committed, and is still prepared somewhere."""
        return any(not self.in_doubt().isdisjoint(intents.records) for intents in self._intents() if intents.records)

    def can_be_in_doubt(self) -> bool:
        """Return whether transfers take two phases in the cluster as it is."""
        return max(self.account_counts) > 1 and len(self._intents()) > 1

    def _intents(self) -> list[Intents]:
        replicas = [each for node in self.op.nodes.leading for each in node.running.groups.replicas.values()]
        return [waits.intents for each in replicas if each.raft.is_leader and (waits := lock_waits_of(each))]

    async def before_step(self) -> None:
        """Make the tellers hurry, and mostly wait until one stalls within a commit."""
        self._hurry()
        if self.can_be_in_doubt() and not self.in_doubt() and self.random.random() < 0.8:
            self._stalled = asyncio.Event()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stalled.wait(), 1)
            self._stalled = None
        if new := self.in_doubt() - self._counted:
            self.count("transactions in doubt at a step", len(new))
            self._counted |= new

    def _hurry(self) -> None:
        self._rush_until = now() + 0.7
        self._rush.set()
        self._rush.clear()

    def _stall_perhaps(self, teller: Instance) -> None:
        """Kill or pause a teller that has got a packet: rarely, unless the operator waits for that."""
        random = self.random
        if self._stalled and (self.is_half_applied() or (random.random() < 0.12 and self.in_doubt())):
            self._stalled.set()
            self._stalled = None
        elif random.random() > 0.002:
            return
        if random.random() < 0.4:
            self.record.log(f"{teller.name} is killed")
            teller.process.kill()
        else:
            teller.pause(2 ** random.uniform(-1.5, 2.5))

    # --- audits ---

    async def audit(self, db: aegis.Client) -> View:
        """Read all accounts as of one moment, check them, and return them."""
        began, cluster, source = self.record.position(), self.op.cluster, "a transaction"
        if self.op.plan.state_machine:
            view = dict(zip(self.accounts, await commit(db, map(Show, self.accounts), 3), strict=True))
        elif self.random.random() < 0.5:
            view = await db.transact(self._read)
        else:
            async with db.snapshot(start="a") as snapshot:
                source, view = "a snapshot", await self._read(snapshot)
        if cluster == self.op.cluster:
            self.count("audits")
            self.books.audit(view, began, source)
        return view

    async def _read(self, reader: Transaction) -> View:
        return self._view([(item.key, item.value) for each in self.accounts async for item in reader.scan(prefix=each)])

    def _view(self, rows: Iterable[tuple[bytes, bytes]]) -> View:
        """Return the accounts among these keys and values."""
        balances, counts = dict.fromkeys(self.accounts, 0), {account: {} for account in self.accounts}
        for key, value in rows:
            head, slash, number = key.decode(errors="replace").rpartition("/")
            if (account := head + slash) in balances and number:
                counts[account][int(number)] = int(value)
            elif account in balances:
                balances[account] = int(value)
        return {account: Statement(balances[account], counts[account]) for account in self.accounts}

    def before_backup(self) -> None:
        self._backup_began = self.record.position()

    def after_backup(self, file: str) -> None:
        """Check the keys that `aegis import` would take from a backup. An engine's backup has to be restored."""
        if not self.op.plan.state_machine:
            with BackupReader(file) as backup:
                view = self._view(row[:2] for rows in BackupKeys(backup) for row in rows)
            self.count("audits of backups")
            self.books.audit(view, self._backup_began, "a backup")

    def on_new_cluster(self, loss: Loss) -> None:
        super().on_new_cluster(loss)
        self.books.lose(loss)

    async def check_new_cluster(self) -> None:
        await self.op.ask(SETTLED, self.audit)

    async def check_progress(self) -> None:
        self._hurry()

    async def stop(self) -> None:
        """Kill the tellers, one of them within a commit, which the cluster then has to finish by itself."""
        await self.before_step()
        await super().stop()

    async def check_end(self) -> None:
        async def check(db: aegis.Client) -> None:
            if (found := await db.unsettled_transactions()).transactions or found.silent_shards:
                raise Unavailable(str(found))
            await self.audit(db)

        await self.op.ask(SETTLED, check)
        torn = [each for each in self.books.transfers if len({*each.expected.values()}) > 1]
        self.count("excused: transfers that a recovery has torn", len(torn))


async def book(transfer: Transfer, tx: Transaction) -> None:
    """Book a transfer in a transaction on keys, by reading and then writing them."""
    changes = transfer.amounts | {f"{account}{transfer.number}": 1 for account in transfer.amounts}
    for (key, change), item in zip(changes.items(), await tx.get_many([*changes]), strict=True):
        await tx.put(key, str(change + (int(item.value) if item else 0)))


async def commit(db: aegis.Client, commands: Iterable[Book | Put | Show], timeout: float) -> list[Statement | None]:
    """Run commands of the storage engine in one transaction, and return their results."""
    tx = await TransactionCoordinator(db, timeout=timeout).begin()
    for command in commands:
        await tx.execute(command)
    return await tx.commit()
