"""The statements of an SQLiteEngine's handlers, beside the same statements in plain sqlite3."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from random import Random

from helpers.survey import inputs, shop
from helpers.survey.clusters import Cluster, cluster_of
from helpers.survey.plain_files import PlainFiles, plain_files
from helpers.survey.rows import Pair, Subject, require_equal
from helpers.survey.shop import Shop

WRITES = {"beside": "sqlite3, on three files", "sizes": (100, 10_000), "unit": "rows"}
READS = {"beside": "sqlite3", "sizes": (100, 10_000), "unit": "rows"}
BLOBS = {"sizes": (10_000, 1_000_000), "unit": "bytes"}


class Shops:
    """The shop on a cluster, and in plain files."""

    def __init__(self, cluster: Cluster, plain: PlainFiles) -> None:
        self.cluster, self.ours, self.plain = cluster, cluster.db.machine(Shop), plain

    def stock(self, random: Random, size: int) -> str:
        """Give a new shop some items, and return its name."""
        name, items = inputs.word(random), inputs.items(random, size)
        self.ours.insert(name, items)
        self.plain.write(lambda db: shop.insert(db, name, items))
        return name

    def compare_and_clear(self, table: str) -> None:
        """Raise WrongResult unless both have the same rows in a table, and delete them."""
        checksums = self.cluster.db.query_all(Shop.checksum.request(table))
        require_equal(sum(checksums), self.plain.read(lambda db: shop.checksum(db, table)))
        self.cluster.db.call_all(Shop.clear.request(table))
        self.plain.write(lambda db: shop.clear(db, table))


@contextmanager
def empty_shops() -> Iterator[Shops]:
    """Yield both shops, without rows."""
    with cluster_of(Shop) as cluster, plain_files(shop.SCHEMA) as plain:
        yield Shops(cluster, plain)


subject = Subject("sql", empty_shops)


def _insert(shops: Shops, size: int, random: Random, how: str) -> Pair:
    name, items = inputs.word(random), inputs.items(random, size)
    yield (
        shops.cluster.serves(lambda: shops.ours.insert(name, items, how)),
        lambda: shops.plain.write(lambda db: shop.insert(db, name, items, how)),
    )
    shops.compare_and_clear("items")


@subject.row("`executemany` with a list", **WRITES)
def insert_list(shops: Shops, size: int, random: Random) -> Pair:
    yield from _insert(shops, size, random, "list")


@subject.row("`executemany` with a generator", **WRITES)
def insert_generator(shops: Shops, size: int, random: Random) -> Pair:
    yield from _insert(shops, size, random, "generator")


@subject.row("`executemany` with dicts", **WRITES)
def insert_dicts(shops: Shops, size: int, random: Random) -> Pair:
    yield from _insert(shops, size, random, "dicts")


@subject.row("`execute` for each inserted row", **WRITES)
def insert_each(shops: Shops, size: int, random: Random) -> Pair:
    yield from _insert(shops, size, random, "each")


@subject.row("Insert rows of 200 columns", **WRITES | {"sizes": (10, 500)})
def insert_wide(shops: Shops, size: int, random: Random) -> Pair:
    name, rows = inputs.word(random), [random.choices(range(1000), k=shop.WIDE_COLUMNS) for _ in range(size)]
    yield (
        shops.cluster.serves(lambda: shops.ours.insert_wide(name, rows)),
        lambda: shops.plain.write(lambda db: shop.insert_wide(db, name, rows)),
    )
    shops.compare_and_clear("wide")


@subject.row("`call_batch`, with a key for each row", **WRITES | {"sizes": (100, 8000)})
def batch(shops: Shops, size: int, random: Random) -> Pair:
    pairs, our_calls, plain_calls = inputs.values_by_key(random, size), count(), count()

    def numbered(calls: Iterator[int]) -> dict[str, str]:
        number = next(calls)
        return {f"{number}/{key}": value for key, value in pairs.items()}

    def call_batch() -> None:
        shops.cluster.db.call_batch(Shop.load.request(numbered(our_calls)))

    def load_plainly() -> None:
        rows = numbered(plain_calls)
        shops.plain.write(lambda db: shop.load(db, rows))

    yield shops.cluster.serves(call_batch), load_plainly
    shops.compare_and_clear("pairs")


@subject.row("Update by a date function", **WRITES)
def date_function(shops: Shops, size: int, random: Random) -> Pair:
    name = shops.stock(random, size)
    yield (
        shops.cluster.serves(lambda: shops.ours.date_notes(name)),
        lambda: shops.plain.write(lambda db: shop.date_notes(db, name)),
    )
    shops.compare_and_clear("items")


@subject.row("Select by `fetchall`", **READS)
def select_all(shops: Shops, size: int, random: Random) -> Pair:
    name = shops.stock(random, size)
    yield (
        shops.cluster.serves(lambda: shops.ours.select_all(name)),
        lambda: shops.plain.read(lambda db: shop.select(db, name).fetchall()),
    )
    shops.compare_and_clear("items")


@subject.row("Select by iterating", **READS)
def select_each(shops: Shops, size: int, random: Random) -> Pair:
    name = shops.stock(random, size)
    yield (
        shops.cluster.serves(lambda: shops.ours.select_each(name)),
        lambda: shops.plain.read(lambda db: [*shop.select(db, name)]),
    )
    shops.compare_and_clear("items")


@subject.row("Store a blob", **WRITES | BLOBS)
def store_blob(shops: Shops, size: int, random: Random) -> Pair:
    body, our_names, plain_names = random.randbytes(size), map(str, count()), map(str, count())

    def store_plainly() -> None:
        name = next(plain_names)
        shops.plain.write(lambda db: shop.store(db, name, body))

    yield shops.cluster.serves(lambda: shops.ours.store(next(our_names), body)), store_plainly
    shops.compare_and_clear("files")


@subject.row("Fetch a blob", **READS | BLOBS)
def fetch_blob(shops: Shops, size: int, random: Random) -> Pair:
    name, body = inputs.word(random), random.randbytes(size)
    shops.ours.store(name, body)
    shops.plain.write(lambda db: shop.store(db, name, body))
    yield (
        shops.cluster.serves(lambda: shops.ours.fetch(name)),
        lambda: shops.plain.read(lambda db: shop.fetch(db, name)),
    )
    shops.compare_and_clear("files")
