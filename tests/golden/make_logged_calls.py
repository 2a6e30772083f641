"""Record directories of entry format 8, whose logs hold the calls of a class instead of their effects; see archives.py.

    RELEASE/.venv/bin/python -m tests.golden.make_logged_calls tests/golden

0.10.0 is the last release that is needed for this: it writes the old format with `format_highest`.
"""

import asyncio
import enum
import shutil
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import Any

import aegis_replication as aegis
from tests.golden.archives import record, write_answers

FORMAT = 8
WAYS: dict[str, dict[str, Any]] = {
    "state_machine": {},
    "machines": {},
    "shards": {"shards": 2},
    "disk": {"store": "disk"},
}
KEYS = [*"abcd"]
"""The instances besides that of `db.machine`, unless the class is the `state_machine`."""


class Plan(enum.Enum):
    FREE = "free"
    PAID = "paid"


@dataclass
class Basket:
    prices: list[int]
    total: int = field(init=False)

    def __post_init__(self) -> None:
        self.total = sum(self.prices)


@dataclass
class Card:
    points: int


@dataclass
class CardWithNote(Card):
    note: str = ""


class Base(aegis.StateMachine):
    """Commands whose results depend on the rules for logged calls."""

    balance: int = 100
    plan: Plan = Plan.FREE
    share: Decimal = Decimal(1)
    times: list[int] = []  # noqa: RUF012
    members: set[str] = set()  # noqa: RUF012
    order: list[str] = []  # noqa: RUF012
    baskets: dict[str, Basket] = {}  # noqa: RUF012
    cards: dict[str, Card] = {}  # noqa: RUF012
    letter: bytes = b""

    @aegis.command
    def pay(self, amount: int, tip: int = 1) -> int:
        self.balance -= amount + tip
        self.share /= 3
        self.times.append(self.clock_ms)
        if self.balance < 0:
            raise ValueError("overdrawn")
        return self.balance

    @aegis.command
    def add_through_vars(self, amount: int) -> None:
        vars(self).update(balance=self.balance + amount)
        assert amount < 10

    @aegis.command
    def join(self, names: set[str], plan: Plan) -> None:
        self.members |= names
        self.order += [*names, *self.members, *(self.baskets.keys() | {"x", "y"})]
        self.plan = plan

    @aegis.command
    def buy(self, who: str, price: int) -> None:
        self.baskets.setdefault(who, Basket([])).prices.append(price)

    @aegis.command
    def collect(self, who: str) -> None:
        self.cards[who].points += 1

    @aegis.command
    def write(self, letter: bytes) -> int:
        self.letter = letter
        return len(letter)

    @aegis.query
    def show(self) -> dict[str, str]:
        names = "balance", "plan", "share", "times", "order", "baskets", "cards"
        shown = {name: getattr(self, name) for name in names} | {"members": sorted(self.members)}
        return {name: repr(value) for name, value in shown.items()} | {"letter": self.letter.hex()[-600:]}


class Account(Base):
    @aegis.command
    def close_basket(self, who: str) -> None:
        del self.baskets[who]


def version(base: type[Base], **members: Any) -> Any:
    """Return another version of the class Account."""
    return type("Account", (base,), {"__module__": __name__, **members})


@aegis.command
def issue(self: Any, who: str, note: str) -> None:
    self.cards[who] = CardWithNote(0, note)


WITH_NOTES = version(Account, __annotations__={"cards": dict[str, CardWithNote]}, cards={}, issue=issue)
"""The version that has written the snapshots. Account lacks the field `note`, and its calls must keep that."""


def replicating(way: str, cls: Any) -> dict[str, Any]:
    """Return the arguments of `open` for one of WAYS. None stands for a program without the class."""
    return WAYS[way] | ({"state_machine": cls} if way == "state_machine" else {"machines": [cls] if cls else []})


def accounts(db: aegis.Client, way: str, cls: Any = Account) -> list[Any]:
    return [db.machine(cls), *(db.instance(cls, key) for key in ([] if way == "state_machine" else KEYS))]


async def show_all(db: aegis.Client, way: str, cls: Any = Account) -> list[dict[str, str]]:
    return [await account.show() for account in accounts(db, way, cls)]


async def call_first(db: aegis.Client, way: str) -> None:
    for number, account in enumerate(accounts(db, way)):
        await account.pay(10 + number)
        with suppress(aegis.CommandFailed):
            await account.pay(1000, tip=2)
        await account.add_through_vars(5)
        with suppress(aegis.CommandFailed):
            await account.add_through_vars(50)
        for who, price in ("eve", 30), ("ada", 5), ("eve", 12), ("bob", 1):
            await account.buy(who, price)
        await account.join({"tom", "ann", "sue", "max"}, Plan.PAID)


async def call_last(db: aegis.Client, way: str) -> None:
    for account in accounts(db, way):
        await account.close_basket("bob")
        await account.join({"zoe", "ben"}, Plan.FREE)
        await account.pay(2, tip=0)
    await db.machine(Account).write(bytes(range(256)) * 40)
    if way != "state_machine":
        await db.instance(Account, "deleted").pay(1)
        await db.delete_instance(Account, "deleted")


async def fill_sole(path: Path, way: str) -> None:
    """Make a stopped node, whose calls follow a snapshot of another version of the class, and its backup."""
    options = {"host": "golden", "format_highest": FORMAT}
    async with aegis.open(path, snapshot_threshold=5, **replicating(way, WITH_NOTES), **options) as db:
        for account in accounts(db, way, WITH_NOTES):
            await account.issue("ada", "regular")
        for account in 10 * accounts(db, way, WITH_NOTES):  # until a snapshot has replaced each call of `issue`
            await account.collect("ada")
            await asyncio.sleep(0.05)
    async with aegis.open(path, **replicating(way, Account), **options) as db:
        await call_first(db, way)
        await call_last(db, way)
        for account in accounts(db, way):
            await account.collect("ada")
        write_answers(path, await show_all(db, way))
        running = shutil.copytree(path, path.with_name("running"), ignore=shutil.ignore_patterns("shared"))
    async with aegis.open(running, **replicating(way, Account), **options) as db:  # a backup may save a snapshot
        await db.backup(path.with_suffix(".backup"))
    shutil.rmtree(running)


async def fill_cluster(path: Path, way: str) -> None:
    """Make three killed nodes without a snapshot, of which n3 has missed the calls of `call_last`."""
    options = {"format_highest": FORMAT, "timeout": 30, **replicating(way, Account)}
    async with aegis.LocalCluster(3, directory=(running := path.with_name("running")), **options) as cluster:
        await call_first(db := cluster.client(), way)
        await asyncio.sleep(1)
        await cluster.kill("n3")
        await call_last(db, way)
        write_answers(path, await show_all(db, way))
        await asyncio.sleep(1)
        shutil.copytree(running, path, ignore=shutil.ignore_patterns("shared"))
    shutil.rmtree(running)


async def fill(root: Path) -> None:
    for way in WAYS:
        await fill_sole(root / way, way)
        await fill_cluster(root / f"cluster-{way}", way)


if __name__ == "__main__":
    record(logged_calls=fill)
