"""The other ways to use keys, beside the asyncio client on TCP."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from random import Random
from typing import NamedTuple

from aegis_replication import crdt
from helpers.survey import inputs
from helpers.survey.clusters import Cluster, cluster_of
from helpers.survey.rows import Pair, Subject, require_equal

BYTES = {"sizes": (100, 500_000), "unit": "bytes"}
CALLERS = {"beside": "`put`", "sizes": (1, 16), "unit": "callers"}


class Clusters(NamedTuple):
    """A cluster for each transport."""

    tcp: Cluster
    grpc: Cluster


@contextmanager
def two_clusters() -> Iterator[Clusters]:
    """Yield both clusters."""
    with cluster_of() as tcp, cluster_of(transport="grpc") as grpc:
        yield Clusters(tcp, grpc)


subject = Subject("keys", two_clusters)


@subject.row("A blocking `put`", beside="asyncio", **BYTES)
def blocking_put(clusters: Clusters, size: int, random: Random) -> Pair:
    tcp, key, value = clusters.tcp, inputs.word(random), random.randbytes(size)
    yield tcp.in_a_row(lambda: tcp.db.put(key, value)), tcp.concurrently(1, lambda db: db.put("other", value))
    require_equal(tcp.db.get(key).value, value)


@subject.row("A blocking `get`", beside="asyncio", **BYTES)
def blocking_get(clusters: Clusters, size: int, random: Random) -> Pair:
    tcp, key, value = clusters.tcp, inputs.word(random), random.randbytes(size)
    tcp.db.put(key, value)
    yield tcp.in_a_row(lambda: tcp.db.get(key)), tcp.concurrently(1, lambda db: db.get(key))
    require_equal(tcp.db.get(key).value, value)


@subject.row("`put` over gRPC", beside="TCP", **BYTES)
def grpc_put(clusters: Clusters, size: int, random: Random) -> Pair:
    key, value = inputs.word(random), random.randbytes(size)
    yield tuple(each.concurrently(1, lambda db: db.put(key, value)) for each in (clusters.grpc, clusters.tcp))
    require_equal(clusters.grpc.db.get(key).value, value)


@subject.row("`get` over gRPC", beside="TCP", **BYTES)
def grpc_get(clusters: Clusters, size: int, random: Random) -> Pair:
    key, value = inputs.word(random), random.randbytes(size)
    for cluster in clusters:
        cluster.db.put(key, value)
    yield tuple(each.concurrently(1, lambda db: db.get(key)) for each in (clusters.grpc, clusters.tcp))
    require_equal(clusters.grpc.db.get(key).value, value)


@subject.row("Increment a CRDT counter", **CALLERS)
def counter(clusters: Clusters, callers: int, random: Random) -> Pair:
    tcp, name, puts = clusters.tcp, inputs.word(random), count()
    yield (
        tcp.concurrently(callers, lambda db: db.crdt(name, crdt.PNCounter).increment()),
        tcp.concurrently(callers, lambda db: db.put("other", str(next(puts)))),
    )
    require_equal(tcp.runner.run(tcp.async_db.crdt(name, crdt.PNCounter).value()), next(puts))


@subject.row("Add to a CRDT set", **CALLERS)
def set_(clusters: Clusters, callers: int, random: Random) -> Pair:
    tcp, name, puts = clusters.tcp, inputs.word(random), count()
    yield (
        tcp.concurrently(callers, lambda db: db.crdt(name, crdt.ORSet).add(inputs.word(random))),
        tcp.concurrently(callers, lambda db: db.put("other", str(next(puts)))),
    )
    require_equal(len(tcp.runner.run(tcp.async_db.crdt(name, crdt.ORSet).value())), next(puts))


@subject.row("Insert into a CRDT text", **CALLERS)
def text(clusters: Clusters, callers: int, random: Random) -> Pair:
    tcp, name, puts = clusters.tcp, inputs.word(random), count()
    yield (
        tcp.concurrently(callers, lambda db: db.crdt(name, crdt.Text).insert(0, "word ")),
        tcp.concurrently(callers, lambda db: db.put("other", str(next(puts)))),
    )
    require_equal(tcp.runner.run(tcp.async_db.crdt(name, crdt.Text).value()), "word " * next(puts))
