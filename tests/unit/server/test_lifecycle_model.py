"""Random lifecycles of clients and embedded nodes, compared with a model.

The seed chooses the steps. Sockets and threads are real, so the model accepts every order in which calls may overlap.
Each write adds its own bit to counters, so a value tells exactly which writes were applied.
"""

import asyncio
import gc
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any
from weakref import WeakSet

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from tests.support.free_ports import addresses
from tests.support.leaks import HUNG_SECONDS, cancel_at, nothing_left
from tests.support.variants import long

pytestmark = [
    pytest.mark.usefixtures("small_segments"),
    pytest.mark.filterwarnings("ignore:unclosed client:ResourceWarning"),
]

STEPS = 50  # fewer than the bits of a counter
KEYS = ("a", "b", "c", "d")  # each write changes all of them atomically
NO_EFFECT = (aegis.Unavailable, aegis.Conflict, aegis.DeadlineExceeded, aegis.Overloaded)
NEVER = 10**9  # a position of `cancel_at` that nothing reaches

AnyClient = aegis.Client | sync.Client


@dataclass
class Model:
    """The writes that a read must show, and those that it may show, as bit sets."""

    certain: int = 0
    possible: int = 0

    def observe(self, value: int, certain_before: int) -> None:
        """Check the result of a read that began when `certain_before` was certain."""
        assert not certain_before & ~value, "a write was lost"
        assert not value & ~self.possible, "a write was applied twice, or although it had failed"
        self.certain |= value

    def rule_out(self, bit: int) -> None:
        """Record that the write `bit` was reported to have had no effect."""
        assert not self.certain & bit, "a failed write was visible"
        self.possible &= ~bit


async def invoke(db: AnyClient, call: Callable[[], Any]) -> Any:
    """Return the result of a call of either API."""
    return await (asyncio.to_thread(call) if isinstance(db, sync.Client) else call())


def write_batch(db: AnyClient, bit: int) -> Any:
    batch = db.batch()
    for key in KEYS:
        batch.increment(key, bit)
    return batch.commit()


def write_transaction(db: AnyClient, bit: int) -> Any:
    if isinstance(db, sync.Client):
        return db.transact(lambda tx: [tx.increment(key, bit) for key in KEYS])
    return db.transact(lambda tx: asyncio.gather(*(tx.increment(key, bit) for key in KEYS)))


def read_leader(db: AnyClient) -> Any:
    return db.get("b")


def read_replica(db: AnyClient) -> Any:
    return db.get("c", replica="any")


def read_unfinished_scan(db: AnyClient) -> Any:
    return (next if isinstance(db, sync.Client) else anext)(db.scan(limit=1), None)


class World:
    """A cluster of embedded nodes, its clients, and the calls in progress."""

    def __init__(self, seed: int, root: Path, size: int, shards: int | None) -> None:
        self.random, self.root, self.shards = Random(seed), root, shards
        self.listen = {f"n{number}": address for number, address in enumerate(addresses(size), 1)}
        self.peers = dict(zip(self.listen, addresses(size), strict=True)) if size > 1 else {}
        self.cluster = "first"
        self.nodes: dict[str, aegis.Database] = {}
        self.clients: list[AnyClient] = []  # closed ones too, which must refuse calls properly
        self.calls: list[asyncio.Task[asyncio.Task[None]]] = []
        self.before_restore: WeakSet[AnyClient] = WeakSet()
        self.model = Model()
        self.saved: tuple[Path, Model] | None = None
        self.step = 0

    async def play(self) -> None:
        """Take random steps, verify the data, and close everything."""
        weights = {self.write: 9, self.read: 5, self.connect: 4, self.close_client: 2, self.drop_client: 2}
        weights |= {self.restart: 2, self.back_up: 1, self.restore: 1, self.verify: 2}
        try:
            for name in self.listen:
                await self.start(name)
            await self.verify()
            for number, step in enumerate(self.random.choices([*weights], [*weights.values()], k=STEPS)):
                self.step = number
                print(number, step.__name__)
                await step()
                for _ in range(self.random.choice([0, 1, 3, 10, 40])):
                    await asyncio.sleep(0)
            await self.verify()
        finally:
            for db in [*self.clients, *self.nodes.values()]:
                await invoke(db, db.close)
            await asyncio.gather(*self.calls, return_exceptions=True)
            self.calls.clear()
            await asyncio.sleep(0)
            gc.collect()

    def maybe_cancelled(self, work: Coroutine[Any, Any, Any], db: AnyClient | None = None) -> Any:
        """Return a coroutine that runs `work`, and may cancel it unless `db` is a blocking client."""
        position = self.random.choice([0, self.random.randrange(6), NEVER, NEVER])
        return cancel_at(NEVER if isinstance(db, sync.Client) else position, work, repeats=self.random.random() < 0.5)

    async def attempt(self, work: Coroutine[Any, Any, Any], db: AnyClient | None = None) -> bool:
        """Run `work`, which must not raise; return False if it was cancelled."""
        task = await self.maybe_cancelled(work, db)
        if not task.cancelled():
            task.result()
        return not task.cancelled()

    # --- calls, which continue during later steps ---

    async def write(self) -> None:
        db, bit = self.random.choice([*self.clients, *self.nodes.values()]), 1 << self.step
        how = self.random.choice([write_batch, write_transaction])

        async def call() -> None:
            self.model.possible |= bit
            try:
                assert await invoke(db, lambda: how(db, bit))
                self.model.certain |= bit
            except self.errors_without_effect(db):
                self.model.rule_out(bit)
            except aegis.OutcomeUnknown:
                pass

        self.calls.append(asyncio.create_task(self.maybe_cancelled(call(), db)))

    async def read(self) -> None:
        db = self.random.choice([*self.clients, *self.nodes.values()])
        how = self.random.choice([read_leader, read_replica, read_unfinished_scan])

        async def call() -> None:
            before = self.model.certain
            try:
                item = await invoke(db, lambda: how(db))
            except self.errors_without_effect(db):
                return
            self.model.observe(int(item.value) if item else 0, before)

        self.calls.append(asyncio.create_task(self.maybe_cancelled(call(), db)))

    def errors_without_effect(self, db: AnyClient) -> tuple[type[Exception], ...]:
        return (*NO_EFFECT, aegis.Refused) if db in self.before_restore else NO_EFFECT

    async def finish_calls(self) -> None:
        """Wait for all calls, and raise their undocumented errors."""
        while self.calls:
            task = await self.calls.pop()
            if not task.cancelled():
                task.result()

    async def verify(self) -> None:
        await self.finish_calls()
        before = self.model.certain
        items = await self.nodes["n1"].transact(lambda tx: tx.get_many(KEYS), timeout=HUNG_SECONDS)
        values = {int(item.value) if item else 0 for item in items}
        assert len(values) == 1, "a write was applied in part"
        self.model.observe(values.pop(), before)

    # --- clients ---

    async def connect(self) -> None:
        api, timeout = self.random.choice([aegis, aegis, sync]), self.random.choice([0.01, 0.4, 0.4])
        self.clients.append(api.connect(",".join(self.listen.values()), timeout=timeout))

    async def close_client(self) -> None:
        if self.clients:
            db = self.random.choice(self.clients)
            await self.attempt(invoke(db, db.close), db)

    async def drop_client(self) -> None:
        if self.clients:
            self.clients.pop(self.random.randrange(len(self.clients)))
            gc.collect()

    # --- nodes ---

    async def start(self, name: str) -> None:
        """Open the node `name`, which fails if an earlier one still holds its directory or ports."""
        self.nodes[name] = db = aegis.open(
            self.root / self.cluster / name,
            node_id=name,
            cluster=self.cluster,
            peers=self.peers,
            listen=self.listen[name],
            shards=self.shards,
            own_thread=self.random.random() < 0.3,
            timeout=2,
        )
        if not await self.attempt(db.start()):
            await db.start()

    async def restart(self) -> None:
        names = self.random.sample([*self.nodes], self.random.randint(1, len(self.nodes)))
        for name in names:
            await self.attempt(self.nodes[name].close())
        for name in names:
            await self.start(name)

    async def back_up(self) -> None:
        file, before = self.root / f"{self.step}.backup", self.model.certain
        await self.attempt(self.nodes["n1"].backup(file.with_suffix(".other"), timeout=HUNG_SECONDS))
        await self.nodes["n1"].backup(file, timeout=HUNG_SECONDS)
        self.saved = file, Model(before, self.model.possible)

    async def restore(self) -> None:
        """Replace the cluster with one node that has the last backup, at the address of n1."""
        if self.saved is None:
            await self.back_up()
        for db in self.nodes.values():
            await self.attempt(db.close())
        await self.finish_calls()
        file, model = self.saved
        self.cluster, self.model = f"restored-{self.step}", replace(model)
        self.nodes, self.peers, self.before_restore = {}, {}, WeakSet(self.clients)
        await self.attempt(aegis.restore(file, self.root / self.cluster / "n1", cluster=self.cluster))
        await self.start("n1")


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 3])
@pytest.mark.parametrize("seed", [1, *long(*range(2, 9))])
async def test_any_lifecycle_matches_the_model_and_leaks_nothing(seed: int, shards: int | None, tmp_path: Path) -> None:
    world = World(seed, tmp_path, 1 if seed % 3 else 3, shards)

    async with nothing_left():
        await world.play()


async def test_model_detects_a_close_that_stops_when_cancelled(tmp_path: Path) -> None:
    close, opened = aegis.Database.close, []

    async def interruptible(db: aegis.Database) -> None:
        opened.append(db)
        await asyncio.sleep(0)
        await close(db)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(aegis.Database, "close", interruptible)
        with pytest.raises(aegis.AegisError, match=r"in use|already"):
            await World(1, tmp_path, 1, None).play()
    for db in opened:
        await db.close()
