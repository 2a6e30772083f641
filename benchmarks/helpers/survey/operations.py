"""The split of an SQLiteEngine's shard and the repair of its replica, beside the same work on plain files."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from random import Random
from zlib import crc32

import aegis_replication as aegis
from helpers.survey import inputs, shop
from helpers.survey.clusters import TIMEOUT_SECONDS, Cluster, cluster_of
from helpers.survey.plain_files import PlainFiles, connect, copy_durably, plain_files
from helpers.survey.rows import Pair, Subject, require_equal
from helpers.survey.shop import DivergingShop, Shop

SPLITS = {"beside": "copy and delete, on three files", "unit": "rows", "is_repeatable": False}

subject = Subject("operations")


@contextmanager
def _loaded(engine: type[Shop], pairs: dict[str, str]) -> Iterator[tuple[Cluster, PlainFiles]]:
    """Yield a new cluster and plain files with these rows. Afterwards, the cluster must still have them."""
    with cluster_of(engine) as cluster, plain_files(shop.SCHEMA) as plain:
        for batch in inputs.in_batches(pairs, 8000):
            cluster.db.call_batch(Shop.load.request(batch))
        plain.write(lambda db: shop.load(db, pairs))
        checksum = plain.read(lambda db: shop.checksum(db, "pairs"))
        cluster.nodes.wait_caught_up(timeout=TIMEOUT_SECONDS)
        yield cluster, plain
        require_equal(sum(cluster.db.query_all(Shop.checksum.request("pairs"))), checksum)


def _keep_half(db: sqlite3.Connection, half: int) -> None:
    """Delete the rows whose hash belongs to the other half."""
    db.create_function("half_of", 1, lambda key: crc32(key.encode()) % 2, deterministic=True)
    with db:
        db.execute("delete from pairs where half_of(key) != ?", [half])


def _split(pairs: dict[str, str]) -> Pair:
    with _loaded(Shop, pairs) as (cluster, plain):

        def split() -> None:
            [shard] = cluster.db.shard_map()
            cluster.runner.run(aegis.Cluster(cluster.async_db).split(shard.id, timeout=TIMEOUT_SECONDS))
            cluster.db.call_all(Shop.clear.request("counters"))  # a command without keys waits for the pruning

        def split_plainly(db: sqlite3.Connection) -> None:
            copy_durably(db, path := cluster.directory / f"half-{id(db)}.db")
            with connect(path) as copy:
                _keep_half(db, 0)
                _keep_half(copy, 1)

        yield cluster.serves(split), lambda: plain.write(split_plainly)
        require_equal(len(cluster.db.shard_map()), 2)


@subject.row("Split a shard, random keys", sizes=(5000, 50_000), **SPLITS)
def split(_: None, size: int, random: Random) -> Pair:
    yield from _split(inputs.values_by_key(random, size))


@subject.row("Split a shard, ascending keys", sizes=(5000, 50_000), **SPLITS)
def split_ascending(_: None, size: int, random: Random) -> Pair:
    yield from _split(dict(sorted(inputs.values_by_key(random, size).items())))


@subject.row("Repair a replica that differs", beside="sqlite3's backup", sizes=(5000, 50_000), unit="rows")
def repair(_: None, size: int, random: Random) -> Pair:
    with _loaded(DivergingShop, inputs.values_by_key(random, size)) as (cluster, plain):
        [shard] = cluster.db.shard_map()
        reports = cluster.nodes.reports()
        follower = next(name for name, report in reports.items() if not report.replicas[shard.id].is_leader)

        def diverge() -> None:
            cluster.db.machine(DivergingShop).diverge(inputs.word(random), follower)
            cluster.nodes.wait_caught_up(timeout=TIMEOUT_SECONDS)

        yield cluster.serves(diverge), lambda: plain.read(lambda db: copy_durably(db, cluster.directory / "copy.db"))
        files = sorted(cluster.nodes.nodes[follower].directory.glob("machines/**/*.db"))
        [path] = (each for each in files if "outvoted" not in each.parts)
        require_equal(len(files) > 1, True)  # the node keeps the state that it has replaced
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as db:
            for table in "counters", "pairs":
                require_equal([shop.checksum(db, table)], cluster.db.query_all(Shop.checksum.request(table)))
