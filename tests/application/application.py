"""A bank that uses all features of the public API at once, and records what it observes. It checks nothing itself.

It catches only the errors that the manual gives for an outage. Any other error fails the run.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from itertools import count
from math import inf
from random import Random
from typing import Any

import aegis_replication as aegis
from aegis_replication.crdt import ORSet, PNCounter
from tests.application.history import Delivery, ExpiryRead, History, Holder, ObjectCall, Sighting, Transfer, View, now

ACCOUNTS, BRANCHES, CARDS, OPENING_BALANCE = 8, 2, 12, 100
COUNTERS = ["clicks", "views"]
METERS = ["east", "west"]
SERVICES = ["api", "mail", "worker"]  # the prefixes of leased keys, spread over the key space
EXPIRING = [f"{name}/".encode() for name in [*SERVICES, "tokens"]]
WATCHED = [b"accounts/", *EXPIRING]
TTL_SECONDS = 3.0  # of leases, locks and tokens
VISIBILITY_SECONDS = 2.0
SETTLE_SECONDS = 120.0  # longer than any outage

NO_EFFECT = (aegis.Retryable, aegis.DeadlineExceeded)


@dataclass(frozen=True)
class Account:
    number: int
    branch: int
    card: int
    balance: int = OPENING_BALANCE
    serial: int = 0  # the number of its transfers


class Meter(aegis.StateMachine):
    reading: int = 0

    @aegis.command
    def advance(self) -> int:
        self.reading += 1
        return self.reading

    @aegis.query
    def read(self) -> int:
        return self.reading


class Bank:
    """One process of the application, with its own client. Each role is a method that does one round of its work."""

    def __init__(self, name: str, db: aegis.Client, nodes: list[str], history: History, random: Random) -> None:
        self.name, self.db, self.nodes, self.history, self.random = name, db, nodes, history, random
        indexes = [aegis.Index("card", unique=True), aegis.Index("branch", "balance")]
        self.accounts = db.collection("accounts/", Account, key=int, indexes=indexes)
        self.ledger = db.collection("ledger/", Transfer)
        self.receipts = db.collection("receipts/", int)
        self.jobs = db.queue("receipts", str, visibility=VISIBILITY_SECONDS, attempts=1000, backoff=0.01)
        self._ids = (f"{name}-{number}" for number in count())

    async def open_accounts(self) -> None:
        await self.accounts.build_indexes()
        for number in range(ACCOUNTS):
            await self.accounts.put(number, Account(number, number % BRANCHES, card=number))

    def split_keys(self) -> list[bytes]:
        """Return keys between and within the collections, the indexes, the queue and the lock."""
        texts = ["__aegis__/index/accounts/", "b", "ledger/b", "locks/{payout}/i", "m", "queues/{receipts}/k", "r", "w"]
        return [*map(self.accounts.key, range(1, ACCOUNTS, 2)), *map(str.encode, texts)]

    def roles(self) -> dict[Callable[[], Awaitable[object]], float]:
        """Return the roles that each process plays at once, with the mean pause between two rounds in seconds."""
        return {
            self.transfer: 0.7,
            self.look_up: 2.0,
            self.audit: 1.5,
            self.audit_in_transaction: 6.0,
            self.work: 0.05,
            self.pay_out: 1.0,
            self.register_services: 0.3,
            self.issue_token: 2.5,
            self.count: 1.0,
            self.use_meter: 1.2,
            self.use_objects: 1.2,
        }

    async def repeat(self, role: Callable[[], Awaitable[object]], pause_seconds: float, until: float) -> None:
        """Play a role again and again, with pauses of `pause_seconds` on average."""
        while (pause := self.random.uniform(0.0, 2 * pause_seconds)) < until - now():
            await asyncio.sleep(pause)
            try:
                await role()
            except NO_EFFECT:
                self.history.counts["calls that an outage ended"] += 1

    # --- transactions, indexes and snapshots ---

    async def transfer(self) -> None:
        """Move money, sometimes issue another card, and enqueue the job that writes the receipt."""
        id, began, written = next(self._ids), now(), {}
        transfer = Transfer(*self.random.sample(range(ACCOUNTS), 2), self.random.randint(1, 30))
        self.history.enqueued_after[id] = began
        card = {"card": self.random.randrange(CARDS)} if self.random.random() < 0.3 else {}

        async def work(tx: aegis.Transaction) -> None:
            accounts = self.accounts.within(tx)
            for number, amount, more in (
                (transfer.source, -transfer.amount, card),
                (transfer.target, transfer.amount, {}),
            ):
                old = await accounts.get(number)
                written[number] = replace(old, balance=old.balance + amount, serial=old.serial + 1, **more)
                await accounts.put(number, written[number])
            await self.ledger.within(tx).put(id, transfer)
            await self.jobs.within(tx).put(id)

        with suppress(aegis.UniqueViolation):
            if await self._is_applied(self.db.transact(work)):
                self.history.transfers[id] = transfer
                self.history.counts["transfers"] += 1
                for number, account in written.items():
                    self._saw(f"account {number}", began, account.serial, is_write=True, value=account)

    async def look_up(self) -> None:
        """Find the accounts of a branch, whose index entries move with each transfer, or the holder of a card."""
        field, value = self.random.choice(
            [("branch", self.random.randrange(BRANCHES)), ("card", self.random.randrange(CARDS))]
        )
        began, entries = now(), [*await self.accounts.find({field: value})]
        self.history.lookups.append((field, value, entries))
        self.history.counts["index lookups"] += 1
        self._saw_accounts(began, entries)

    async def audit(self) -> None:
        """Read the bank in a snapshot, slowly enough for its shards to split and merge meanwhile."""
        began = now()
        async with self.db.snapshot() as view:
            opened, entries = now(), [*await self.accounts.within(view).list()]
            self._saw_accounts(began, entries, opened)
            await self._pause(4.0)
            self.history.views.append(await self._read_view(view, entries))
            self.history.rereads.append((entries, [*await self.accounts.within(view).list()]))
            self.history.counts["snapshots"] += 1

    async def audit_in_transaction(self) -> None:
        async def work(tx: aegis.Transaction) -> tuple[list[Any], View]:
            entries = [*await self.accounts.within(tx).list()]
            return entries, await self._read_view(tx, entries)

        began = now()
        with suppress(aegis.OutcomeUnknown):
            entries, view = await self.db.transact(work)
            self._saw_accounts(began, entries)
            self.history.views.append(view)
            self.history.counts["range transactions"] += 1

    async def _read_view(self, scope: Any, entries: list[Any]) -> View:
        found = [await self.accounts.within(scope).find(branch=branch) for branch in range(BRANCHES)]
        accounts, by_index = {each.key: each.value for each in entries}, [each.key for page in found for each in page]
        return View(self.name, accounts, await self.ledger.within(scope).count(), by_index)

    # --- the queue ---

    async def work(self, moods: Sequence[str] = ("prompt",) * 20 + ("slow", "stalled", "failing")) -> None:
        """Write the receipt of one transfer, or return its job to the queue."""
        if (job := await self.jobs.get(timeout=1)) is None:
            return

        async def write_receipt(tx: aegis.Transaction) -> None:
            await self.receipts.within(tx).increment(job.value)
            await self.jobs.within(tx).ack(job)

        mood = self.random.choice(moods)
        lasts_seconds = 0.0 if mood == "failing" else VISIBILITY_SECONDS
        self.history.deliveries[job.value].append(Delivery(job.attempt, now(), lasts_seconds))
        self.history.counts["jobs delivered again" if job.attempt > 1 else "jobs"] += 1
        try:
            async with job if mood == "slow" else nullcontext():  # the job's block extends its claim
                await self._pause(2 * VISIBILITY_SECONDS if mood in ("slow", "stalled") else 0.02)
                while not await self._is_applied(job.retry() if mood == "failing" else self.db.transact(write_receipt)):
                    await self._pause(0.1)  # leaving the job's block would acknowledge it without a receipt
        except aegis.ClaimLost:  # if it were caught within the block, the job would log its aborted transaction
            self.history.counts["claims lost"] += 1

    # --- locks, leases and expiry ---

    async def pay_out(self) -> None:
        """Count a payout with a read and a blind write, which only the lock and its fence make safe."""
        lock, writing = self.db.lock("payout", ttl=TTL_SECONDS, timeout=self.random.choice([0, 2, 10])), None
        try:
            async with self._impatience(), lock as held:
                self._trust(held, began := now())
                stored = await self.db.get("payouts")
                await self._pause(0.5)
                self._trust(held, began)
                # A task of its own continues after the block, as a process does that was paused with the lock.
                writing = asyncio.create_task(self._write_payout(held, int(stored.value) + 1 if stored else 1))
                await asyncio.wait([writing], timeout=self.random.choice([0.1, 10]))
        except aegis.LeaseLost:
            self.history.counts["locks lost"] += 1
        finally:
            if writing is not None:
                await writing

    async def _write_payout(self, held: Any, serial: int) -> None:
        await self._pause(self.random.choice([0, 0, 0, 1.0]))
        began = now()
        try:
            if await self._is_applied(self.db.batch().fence(held).put("payouts", str(serial)).commit()):
                self._saw("payouts", began, serial, is_write=True)
                self.history.fenced_tokens.append((serial, held.token))
                self.history.counts["fenced writes"] += 1
        except aegis.LeaseLost:
            self.history.counts["fenced writes refused"] += 1

    def _trust(self, held: Any, began: float) -> None:
        if held.is_valid:
            self.history.holders.append(Holder(began, now(), self.name, held.token))

    async def register_services(self) -> None:
        """Put keys in several shards under one lease, and read them before and after the end of its block."""
        id, keys, patient_until = next(self._ids), [], 0.0
        try:
            async with self._impatience() as impatience, self.db.lease(ttl=TTL_SECONDS) as lease:
                for service in self.random.sample(SERVICES, self.random.randint(1, len(SERVICES))):
                    await self.db.put(key := f"{service}/{id}".encode(), "up", lease=lease)
                    keys.append(key)
                    self.history.expiring_keys.append(key)
                    await self._pause(2.0)
                found = await self._existing(keys)
                if lease.is_valid:
                    self.history.expiry_reads.append(ExpiryRead("while the lease was valid", keys, found))
                impatience.reschedule(None)
                patient_until = now() + min(lease.remaining, self.db.timeout) - 0.001
        except aegis.LeaseLost, aegis.OutcomeUnknown:
            self.history.counts["leases lost or interrupted"] += 1
            return
        self.history.counts["leases"] += 1
        if now() < patient_until:  # otherwise the block has left the revocation to the background
            self.history.expiry_reads.append(ExpiryRead("after the lease's block", [], await self._existing(keys)))

    async def issue_token(self) -> None:
        """Put a key with a ttl, and read it at about the time when it expires."""
        key, began = f"tokens/{next(self._ids)}".encode(), now()
        if await self._is_applied(self.db.put(key, "valid", ttl=TTL_SECONDS)):
            self.history.expiring_keys.append(key)
            self.history.counts["keys with a ttl"] += 1
            await self._pause(TTL_SECONDS)
            found = await self._existing([key])
            if now() < began + TTL_SECONDS - 0.01:
                self.history.expiry_reads.append(ExpiryRead("within the ttl", [key], found))

    @asynccontextmanager
    async def _impatience(self) -> AsyncIterator[asyncio.Timeout]:
        """Cancel some blocks at a random moment."""
        try:
            async with asyncio.timeout(self.random.uniform(0.0, 1.0) if self.random.random() < 0.15 else None) as limit:
                yield limit
        except TimeoutError:
            if not limit.expired():
                raise
            self.history.counts["blocks cancelled"] += 1

    async def _existing(self, keys: list[bytes]) -> list[bytes]:
        return [item.key for item in await self.db.get_many(keys) if item is not None]

    # --- watches and mirrors ---

    async def watch(self, prefix: bytes, lags_until: float) -> None:
        """Record the changes of `prefix` until cancelled. Now and then, fall behind, or resume at a cursor."""
        changes = self.history.changes.setdefault(prefix, [])

        def resume() -> Any:
            return self.db.watch(prefix=prefix, **{"since": changes[-1].cursor} if changes else {"initial": True})

        while True:
            async with self._started(resume) as watch:
                async for change in watch:
                    changes.append(change)
                    self.history.counts["changes watched"] += 1
                    if (chance := self.random.random()) < 0.04 and now() < lags_until:
                        await self._pause(4.0)
                    if 0.02 < chance < 0.06:
                        break

    async def mirror(self) -> None:
        """Record each state of a mirror of the accounts until cancelled."""
        async with self._started(self.accounts.mirror) as accounts:
            while True:
                self.history.mirrored.append(dict(accounts.items()))
                await accounts.changed()

    @asynccontextmanager
    async def _started(self, make: Callable[[], Any]) -> AsyncIterator[Any]:
        """Enter a watch or a mirror. An outage may delay its start, but must not end it."""
        async with AsyncExitStack() as stack:
            started = None
            while started is None:
                with suppress(aegis.Unavailable):
                    started = await stack.enter_async_context(make())
            yield started

    # --- plain keys, instances and objects ---

    async def count(self) -> None:
        """Increment one or both counters in a batch, and read one at once, in a way that bounds its staleness."""
        keys, began = self.random.sample(COUNTERS, self.random.randint(1, 2)), now()
        level, batch = self.random.choice(["quorum", "quorum", "all"]), self.db.batch()
        for key in keys:
            batch.increment(key)
        try:
            result = await batch.commit(consistency=level)
        except aegis.NotEverywhere:
            self.history.unknown_writes.update(keys)
            return
        except aegis.OutcomeUnknown as error:
            if not (result := (await self._settle(error)).result):
                return
        for key, serial in zip(keys, result.results, strict=True):
            self._saw(key, began, serial, is_write=True)
        self.history.counts["batches"] += 1

        await self._pause(0.001)
        options = self.random.choice([{}, {"replica": "any"}, {"max_staleness": 1.0}])
        await self._read_number(keys[0], now() - options.get("max_staleness", 0), **options)

    async def _read_number(self, key: str, began: float, **options: Any) -> None:
        item = await self.db.get(key, **options)
        self._saw(key, began, int(item.value) if item else 0, version=item.version if item else 0)

    async def use_meter(self) -> None:
        name, began, is_write = self.random.choice(METERS), now(), self.random.random() < 0.6
        meter = self.db.instance(Meter, name)
        try:
            self._saw(f"meter {name}", began, await (meter.advance() if is_write else meter.read()), is_write=is_write)
            self.history.counts["calls of instances"] += 1
        except aegis.OutcomeUnknown:
            self.history.unknown_writes[f"meter {name}"] += 1

    async def use_objects(self) -> None:
        """Add to a set or increment a counter, and read the set at once, each at any node and consistency level."""
        began, options = now(), self._object_options()
        element, level = next(self._ids) if self.random.random() < 0.7 else None, options["consistency"]
        try:
            if element is None:
                await self.db.crdt("visits", PNCounter, **options).increment()
            else:
                await self.db.crdt("visitors", ORSet, **options).add(element)
            ended = now()
        except aegis.NotEverywhere:
            ended, level = now(), "one"
        except aegis.OutcomeUnknown:
            ended = inf
        self.history.object_calls.append(ObjectCall(self.name, began, ended, level, element))
        self.history.counts["updates of objects"] += 1

        await self._pause(0.001)
        began, options = now(), self._object_options()
        with suppress(aegis.NotEverywhere):
            seen = frozenset(await self.db.crdt("visitors", ORSet, **options).value())
            self.history.object_calls.append(ObjectCall(self.name, began, now(), options["consistency"], seen=seen))

    def _object_options(self) -> dict[str, Any]:
        level, node = self.random.choice(["one", "one", "quorum", "quorum", "all"]), self.random.choice(self.nodes)
        return {"consistency": level, "node": self.random.choice([None, node])}

    # --- the end ---

    async def finish_jobs(self) -> None:
        while (stats := await self.jobs.stats()).waiting or stats.claimed:
            await self.work(["prompt"])

    async def read_final_state(self) -> None:
        """Record the state after all work and faults have ended."""
        db, final, began = self.db, self.history.final, now()
        self._saw_accounts(began, entries := [*await self.accounts.list()])
        for key in [*COUNTERS, "payouts"]:
            await self._read_number(key, began)
        for name in METERS:
            self._saw(f"meter {name}", began, await db.instance(Meter, name).read())
        final["accounts"] = {entry.key: entry.value for entry in entries}
        final["ledger"] = {entry.key: entry.value async for entry in self.ledger.scan()}
        final["receipts"] = {entry.key: entry.value async for entry in self.receipts.scan()}
        final["keys"] = {item.key: item async for item in db.scan()}
        final["queue"] = await self.jobs.stats()
        final["indexes"] = await self.accounts.check_indexes()
        for name, kind in ("visitors", ORSet), ("visits", PNCounter):
            final[name] = [await db.crdt(name, kind, node=node).value() for node in self.nodes]

    async def _is_applied(self, write: Awaitable[Any]) -> bool:
        """Return whether a write has taken effect. An unknown outcome is settled."""
        try:
            await write
        except aegis.OutcomeUnknown as error:
            return bool(await self._settle(error))
        except NO_EFFECT:
            self.history.counts["calls that an outage ended"] += 1
            return False
        return True

    async def _settle(self, error: aegis.OutcomeUnknown) -> Any:
        self.history.counts["outcomes settled"] += 1
        return await error.settle(timeout=SETTLE_SECONDS)

    def _saw(self, subject: str, began: float, serial: int, ended: float | None = None, **details: Any) -> None:
        self.history.sightings[subject].append(Sighting(self.name, began, ended or now(), serial, **details))

    def _saw_accounts(self, began: float, entries: list[Any], ended: float | None = None) -> None:
        for each in entries:
            self._saw(f"account {each.key}", began, each.value.serial, ended, version=each.version, value=each.value)

    async def _pause(self, seconds_max: float) -> None:
        await asyncio.sleep(self.random.uniform(0.0, seconds_max))
