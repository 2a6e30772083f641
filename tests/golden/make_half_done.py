"""Record clusters of old entry formats that were killed during a split, a merge or a transaction; see archives.py.

    RELEASE/.venv/bin/python -m tests.golden.make_half_done tests/golden

0.10.0 is the last release that is needed for this: it writes the old formats with `format_highest`.
"""

import asyncio
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from tests.golden.archives import record, write_answers
from tests.golden.make_nodes import Seats
from tests.golden.make_release import DECADES

KEYS = [f"key/{number:02}" for number in range(20)]
HALLS = [f"hall {number}" for number in range(6)]
FORMAT_WITH_INSTANCES = 3  # and with keys that expire

# The formats lie on both sides of the changes to each procedure, and 14 is the last one that is only read.
CASES = [
    *[("split", step, format) for step in ("ordered", "unrecorded", "unreleased") for format in (2, 8, 14)],
    *[("merge", step, format) for step in ("frozen", "staged", "unrecorded") for format in (6, 8, 14)],
    *[("transaction", step, format) for step in ("prepared", "committed") for format in (2, 8, 14)],
]


def holds(kind: str, step: str) -> list[Any]:
    """Return the patches that keep a procedure at a step."""
    sharding, transactions = "aegis_replication._core.sharding", "aegis_replication._client.transactions"
    unresolved = [
        patch(f"{sharding}.resolver._overdue", return_value=()),
        patch(f"{transactions}.resolution.TransactionResolver.add"),
    ]
    unanswered = Mock(future=asyncio.Future())
    return {
        ("split", "ordered"): [patch(f"{sharding}.key_splitter.KeySplitter._begin", return_value=False)],
        ("split", "unrecorded"): [patch(f"{sharding}.splits.record_splits", lambda catalog, _: catalog)],
        ("split", "unreleased"): [patch(f"{sharding}.splitter.are_children_durable", return_value=False)],
        ("merge", "frozen"): [patch(f"{sharding}.merger.Merger._receive", return_value=False)],
        ("merge", "staged"): [patch("aegis_replication._core.replica.commands.Commands.propose_exclusive")],
        ("merge", "unrecorded"): [patch(f"{sharding}.merges.record_merges", lambda catalog, _: catalog)],
        ("transaction", "prepared"): [
            *unresolved,
            patch(f"{transactions}.commits.ReservedSequence.write", return_value=unanswered),
        ],
        ("transaction", "committed"): unresolved,
    }[kind, step]


async def read_keys(db: aegis.Client) -> dict[str, tuple[str, int]]:
    return {item.key.decode(): (item.value.decode(), item.version) async for item in db.scan()}


async def begin(db: aegis.Client, kind: str) -> None:
    if kind == "split":
        await Cluster(db).split(2, wait=False)
    elif kind == "merge":
        await Cluster(db).merge(3, into=2, wait=False)
    else:
        async with db.transaction() as tx:
            for key in KEYS:
                await tx.put(key, "new")


async def fill_case(path: Path, kind: str, step: str, format: int) -> None:
    running = path.with_name("running")
    options = {"shards": 2 if kind == "transaction" else 1, "machines": [Seats], "format_highest": format}
    async with aegis.LocalCluster(3, directory=running, timeout=30, **options) as cluster:
        await Cluster(db := cluster.client()).wait_at_rest()
        await asyncio.sleep(1)  # for the switch to `format`
        for key in KEYS:
            await db.put(key, "old")
        if format >= FORMAT_WITH_INSTANCES:
            for key in KEYS[::3]:
                await db.put(key, "old", ttl=DECADES)
            for hall in HALLS:
                await db.instance(Seats, hall).book("ada")
        if kind == "merge":  # a cluster keeps as many shards as it began with
            await Cluster(db).split(2)
            await Cluster(db).wait_at_rest()
        write_answers(path, await read_keys(db))
        with ExitStack() as stack:
            for hold in holds(kind, step):
                stack.enter_context(hold)
            work = asyncio.create_task(begin(db, kind))
            await asyncio.sleep(3)  # until the procedure has reached its hold
            shutil.copytree(running, path)
            work.cancel()
            with suppress(asyncio.CancelledError):
                await work
    shutil.rmtree(running)


async def fill(root: Path) -> None:
    for kind, step, format in CASES:
        await fill_case(root / f"{kind}-{step}-{format}", kind, step, format)


if __name__ == "__main__":
    record(half_done=fill)
