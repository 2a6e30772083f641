"""Prints the size of objects over time, under add/remove pairs and restarts.

The nodes run the production code with default collection settings on simulated disks and in virtual time.
"""

import argparse
from collections.abc import Callable
from typing import Any

import msgspec

from aegis_replication._core.objects.methods import Call, Path
from aegis_replication._core.objects.records import Work
from aegis_replication._core.objects.service.service import ObjectService
from aegis_replication._core.objects.store import ObjectLimits
from aegis_replication.simulation.objects.cluster import ObjectCluster
from aegis_replication.simulation.objects.invariants import ObjectChecker

COLUMNS = 5


def call(method: str, *args: Any, path: Path = ()) -> Call:
    """Return a call of an object."""
    return Call(path, method, args, {})


PAIRS: dict[str, Callable[[int], tuple[Call, Call]]] = {
    **dict.fromkeys(("PNCounter", "ResettableCounter"), lambda n: (call("increment"), call("decrement"))),
    **dict.fromkeys(("ORSet", "RWSet", "Bag"), lambda n: (call("add", n), call("remove", n))),
    **dict.fromkeys(("List", "Text"), lambda n: (call("append", "x"), call("delete", 0))),
    "MVRegister": lambda n: (call("set", n), call("clear")),
    "LWWMap": lambda n: (call("set", n, n), call("remove", n)),
    "ORMap": lambda n: (call("enable", path=((n, "EWFlag"),)), call("remove", n)),
}


class Unchecked(ObjectChecker):
    """Leaves out the simulator's checks, which keep every change."""

    def on_effects(self, *_: Any) -> None:
        """Check nothing."""

    def check_objects(self, *_: Any) -> None:
        """Check nothing."""


class Nodes(ObjectCluster):
    """A simulated cluster without checks."""

    _watch_type = Unchecked


def update(node: ObjectService, kind: str, numbers: range) -> Work:
    """Apply and log a pair of updates for each number."""
    for number in numbers:
        for each in PAIRS[kind](number):
            if change := (yield from node.store.update("x", kind, each, number)):
                node.log.add_change(node.store.actor, node.store.seen[node.store.actor], change)
        yield 2


def size_bytes(cluster: Nodes, kind: str) -> int:
    """Return the encoded size of the object and its metadata on the first node."""
    stored = cluster.objects("a").store.find("x", kind)
    return len(stored.replica.to_bytes()) + len(msgspec.msgpack.encode((stored.marks, stored.lifecycle)))


def print_row(kind: str, nodes: int, pairs: int, restarts: int) -> None:
    """Print the size of one object after each fifth of the work, and after three idle minutes."""
    cluster = Nodes(nodes, ObjectLimits(history_bytes=256 * 1024, snapshot_log_bytes=32 * 1024), segment_bytes=2**20)
    print(f"{kind:18}", end="", flush=True)
    for restart in range(restarts):
        name = cluster.nodes[restart % nodes]
        numbers = range(pairs * restart // restarts, pairs * (restart + 1) // restarts)
        cluster.objects(name)._queue(update(cluster.objects(name), kind, numbers), b"")
        cluster.run(len(numbers) + 10_000)
        if (restart + 1) * COLUMNS // restarts > restart * COLUMNS // restarts:
            print(f"{size_bytes(cluster, kind):>11,}", end="", flush=True)
        cluster.stop(name)
        cluster.start(name)
    cluster.run(180_000)
    print(f"{size_bytes(cluster, kind):>11,}")


def main() -> None:
    """Print a row for each type."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=1_000_000)
    parser.add_argument("--restarts", type=int, default=1_000)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--types", nargs="+", choices=[*PAIRS], default=[*PAIRS])
    options = parser.parse_args()
    if options.restarts < COLUMNS or options.nodes < 1:
        parser.error(f"give at least {COLUMNS} restarts and one node")
    heads = "".join(f"{options.pairs * (column + 1) // COLUMNS:>11,}" for column in range(COLUMNS))
    print(f"{'bytes after pairs':18}{heads}{'idle':>11}")
    for kind in options.types:
        print_row(kind, options.nodes, options.pairs, options.restarts)


if __name__ == "__main__":
    main()
