"""The commands of `aegis` for keys, beside scripts that do the same through the client."""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random

from aegis_replication import sync
from helpers.survey import inputs
from helpers.survey.clusters import AEGIS, TIMEOUT_SECONDS, Cluster, cluster_of, run, run_python
from helpers.survey.rows import Pair, Served, Subject, require_equal

KEYS = {"sizes": (300, 30_000), "unit": "keys"}
SCAN = "for item in db.scan(): print(item.key.decode(), item.value.decode())"
IMPORT = """
import json
lines = [*map(json.loads, open({path!r}))]
for first in range(0, len(lines), 1000):
    batch = db.batch()
    for line in lines[first : first + 1000]:
        batch.put(line['key'], line['value'])
    batch.commit()
"""

subject = Subject("command_line", cluster_of)


def _script(cluster: Cluster, body: str) -> str:
    """Run statements with a client `db` in a new process, and return their output."""
    connect = f"from aegis_replication import sync\ndb = sync.connect({cluster.nodes.url!r}, timeout={TIMEOUT_SECONDS})"
    return run_python(f"{connect}\n{body}\ndb.close()")


def _import_asyncio(result: object) -> object:
    """Start Python with asyncio, which no client can avoid, and return `result`."""
    run_python("import asyncio")
    return result


def _stored(db: sync.Client) -> dict[str, str]:
    """Return all keys and values."""
    return {item.key.decode(): item.value.decode() for item in db.scan()}


@contextmanager
def _filled(cluster: Cluster, size: int, random: Random) -> Iterator[dict[str, str]]:
    """Give a cluster some keys for the time of the block, and yield them."""
    pairs = inputs.values_by_key(random, size, "key/")
    for part in inputs.in_batches(pairs, 1000):
        batch = cluster.db.batch()
        for key, value in part.items():
            batch.put(key, value)
        batch.commit()
    yield pairs
    cluster.db.delete_range(prefix="key/")


def _scan(cluster: Cluster) -> Served:
    """Return a side that prints all keys, and returns their number."""
    return cluster.serves(lambda: _script(cluster, SCAN).count("key/"))


@subject.row("`aegis --help`", beside="`import asyncio`")
def help_(cluster: Cluster, _: int, random: Random) -> Pair:
    yield lambda: "Usage" in run(*AEGIS, "--help"), lambda: _import_asyncio(True)


@subject.row("`aegis kv get`", beside="`import asyncio`")
def get(cluster: Cluster, _: int, random: Random) -> Pair:
    with _filled(cluster, 1, random) as pairs:
        [(key, value)] = pairs.items()
        yield lambda: cluster.command("kv", "get", key).strip(), lambda: _import_asyncio(value)


@subject.row("`aegis status`", beside="`import asyncio`")
def status(cluster: Cluster, _: int, random: Random) -> Pair:
    yield lambda: "leader" in cluster.command("status"), lambda: _import_asyncio(True)


@subject.row("A script with one `get`", beside="`import asyncio`")
def script(cluster: Cluster, _: int, random: Random) -> Pair:
    with _filled(cluster, 1, random) as pairs:
        [(key, value)] = pairs.items()
        yield lambda: _script(cluster, f"print(db.get({key!r}).value.decode())").strip(), lambda: _import_asyncio(value)


@subject.row("`aegis kv list`", beside="a script with `scan`", **KEYS)
def list_(cluster: Cluster, size: int, random: Random) -> Pair:
    with _filled(cluster, size, random):
        yield cluster.serves(lambda: cluster.command("kv", "list", "--limit", size).count("key/")), _scan(cluster)


@subject.row("`aegis export`", beside="a script with `scan`", **KEYS)
def export(cluster: Cluster, size: int, random: Random) -> Pair:
    with _filled(cluster, size, random):
        yield cluster.serves(lambda: cluster.command("export").count("key/")), _scan(cluster)


@subject.row("`aegis import`", beside="a script with batches", is_repeatable=False, **KEYS)
def import_(cluster: Cluster, size: int, random: Random) -> Pair:
    ours, theirs = (inputs.values_by_key(random, size, "key/") for _ in range(2))
    paths = cluster.directory / "ours.jsonl", cluster.directory / "theirs.jsonl"
    for path, pairs in zip(paths, (ours, theirs)):
        path.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in pairs.items()))

    def import_file() -> None:
        cluster.command("import", paths[0])

    def put_batches() -> None:
        _script(cluster, IMPORT.format(path=str(paths[1])))

    yield cluster.serves(import_file), cluster.serves(put_batches)
    require_equal(_stored(cluster.db), ours | theirs)
    cluster.db.delete_range(prefix="key/")


@subject.row("`aegis backup`, then `aegis restore`", beside="a script with `scan`", **KEYS)
def backup(cluster: Cluster, size: int, random: Random) -> Pair:
    file, data = cluster.directory / "backup", cluster.directory / "restored"

    def back_up_and_restore() -> int:
        file.unlink(missing_ok=True)
        shutil.rmtree(data, ignore_errors=True)
        cluster.command("backup", file)
        run(*AEGIS, "restore", file, "--data", data, "--name=n1", "--cluster=restored")
        return size

    with _filled(cluster, size, random) as pairs:
        yield cluster.serves(back_up_and_restore), _scan(cluster)
        with sync.open(data, node_id="n1") as db:
            require_equal(_stored(db), pairs)
