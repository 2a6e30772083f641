"""SQLite files into and out of a cluster, and `aegis sql`. Each side is a new process."""

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random
from typing import NamedTuple

from aegis_replication import sync
from helpers.survey import inputs, shop
from helpers.survey.clusters import AEGIS, Cluster, cluster_of, name_of, run, run_python, scratch_directory
from helpers.survey.plain_files import connect
from helpers.survey.rows import Pair, Subject, require_equal
from helpers.survey.shop import Shop

ROWS = {"sizes": (2000, 200_000), "unit": "rows"}
SELECT = "select key, value from pairs order by key"


class Clusters(NamedTuple):
    """The clusters of this subject."""

    one_shard: Cluster
    four_shards: Cluster


@contextmanager
def two_clusters() -> Iterator[Clusters]:
    """Yield two clusters of the shop."""
    with cluster_of(Shop) as one_shard, cluster_of(Shop, shards=4) as four_shards:
        yield Clusters(one_shard, four_shards)


subject = Subject("files", two_clusters)


@contextmanager
def _file_of(pairs: dict[str, str]) -> Iterator[Path]:
    """Yield a plain file of the shop with these rows, in a directory of its own."""
    with scratch_directory() as directory:
        with connect(directory / "app.db") as db, db:
            db.executescript(shop.SCHEMA)
            shop.load(db, pairs)
        yield directory / "app.db"


@contextmanager
def _loaded(cluster: Cluster, size: int, random: Random) -> Iterator[Path]:
    """Give a cluster some rows for the time of the block, and yield a plain file with the same."""
    pairs = dict(sorted(inputs.values_by_key(random, size).items()))  # in this order, they load faster
    for batch in inputs.in_batches(pairs, 8000):
        cluster.db.call_batch(Shop.load.request(batch))
    with _file_of(pairs) as path:
        yield path
    cluster.db.call_all(Shop.clear.request("pairs"))


def _checksum_of(path: Path) -> int:
    """Return the checksum of a file's rows."""
    with closing(sqlite3.connect(path)) as db:
        return shop.checksum(db, "pairs")


def _check_and_copy(path: Path) -> None:
    """Do with plain sqlite3 what a careful operator does to move a file."""
    (copy := path.with_name("copy.db")).unlink(missing_ok=True)
    script = f"pragma integrity_check; pragma foreign_key_check; vacuum into '{copy}'"
    run_python(f"import sqlite3; sqlite3.connect({str(path)!r}).executescript({script!r})")


@subject.row("`aegis restore app.db`", beside="sqlite3's checks and `vacuum into`", **ROWS)
def restore(_: Clusters, size: int, random: Random) -> Pair:
    with _file_of(inputs.values_by_key(random, size)) as path:
        data = path.with_name("n1")

        def restore() -> None:
            shutil.rmtree(data, ignore_errors=True)
            run(*AEGIS, "restore", path, "--state-machine", name_of(Shop), "--data", data, "--name=n1", "--cluster=a")

        yield restore, lambda: _check_and_copy(path)
        with sync.open(data, node_id="n1", state_machine=Shop) as db:
            require_equal(db.query_all(Shop.checksum.request("pairs")), [_checksum_of(path)])


def _export(cluster: Cluster, size: int, random: Random) -> Pair:
    with _loaded(cluster, size, random) as path:

        def export() -> None:
            cluster.command("export", path.with_name("export.db"), "--force")

        yield cluster.serves(export), lambda: _check_and_copy(path)
        require_equal(_checksum_of(path.with_name("export.db")), _checksum_of(path))


@subject.row("`aegis export app.db`", beside="sqlite3's checks and `vacuum into`", **ROWS)
def export(clusters: Clusters, size: int, random: Random) -> Pair:
    yield from _export(clusters.one_shard, size, random)


@subject.row("`aegis export app.db`, of four shards", beside="sqlite3's checks and `vacuum into`", **ROWS)
def export_shards(clusters: Clusters, size: int, random: Random) -> Pair:
    yield from _export(clusters.four_shards, size, random)


@subject.row("`aegis sql`", beside="a script with sqlite3", sizes=(10, 5000), unit="rows")
def sql(clusters: Clusters, size: int, random: Random) -> Pair:
    cluster = clusters.one_shard
    with _loaded(cluster, size, random) as path:
        script = f"import sqlite3\nfor row in sqlite3.connect({str(path)!r}).execute({SELECT!r}): print(*row)"

        def last_words(output: str) -> list[list[str]]:
            """Return the rows of an output, without its heading and the column that names the shard."""
            return [line.split()[-2:] for line in output.splitlines()[-size:]]

        yield cluster.serves(lambda: last_words(cluster.command("sql", SELECT))), lambda: last_words(run_python(script))
