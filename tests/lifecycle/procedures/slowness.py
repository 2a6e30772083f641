"""Lasting slowness and bursts of load, without other faults. They have no weight, because a plan names them.

A life can end with `endure_slowness` or `endure_burst`. The others are the stories of controls.
"""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import permutations
from math import inf
from typing import Any

import aegis_replication as aegis
from aegis_replication._server.node import Node as ServerNode
from aegis_replication.simulation.mutants.mutant import around
from tests.lifecycle import progress
from tests.lifecycle.clients.load import Load
from tests.lifecycle.clients.programs import OUTAGE
from tests.lifecycle.nodes import Node
from tests.lifecycle.operator import Operator
from tests.lifecycle.plan import PREFIXES
from tests.lifecycle.procedures.registry import procedure
from tests.lifecycle.processes import CURRENT, Process, spawn
from tests.lifecycle.record import Invariant

CROWD_IS_SERVED = Invariant("waiting clients don't prevent an election")
UPLOAD_ARRIVES = Invariant("a slow upload arrives")
SHARDS_STAY_AWAY = Invariant("shards stay away from a failing node")

LOAD_KEYS = [f"{prefix}/load/{number}" for number in range(2) for prefix in PREFIXES]
QUIET_SECONDS = 20  # which is twice a call's timeout, and longer than a node remembers a slow peer
THIN_BYTES_PER_SECOND = 250_000
VALUE_BYTES = 25_000
CAPACITY = THIN_BYTES_PER_SECOND / VALUE_BYTES  # of a thin link, in writes a second


@procedure(weight=0)
async def endure_slowness(op: Operator) -> None:
    """Keep calling while some disks are slow, or all links, or both."""
    random = op.random
    nodes = random.choice([op.members, op.members, random.sample(op.members, random.randint(1, len(op.members))), []])
    even = random.choice([0, 0, 0.8, 1.5, 3])
    flushes = {node: even or random.choice([0.05, 0.3, 0.6, 1, 2, 3]) for node in nodes}
    link = (random.uniform(0.005, 0.04), random.choice([inf, THIN_BYTES_PER_SECOND]))
    # Some runs wait for the whole time that the guarantee allows, which also finds a trouble that seldom recurs.
    quiet_seconds = progress.SETTLING_SECONDS if random.random() < 0.1 else QUIET_SECONDS
    await _endure(op, flushes, link if not nodes or random.random() < 0.3 else (0, inf), quiet_seconds)


@procedure(weight=0)
async def endure_even_disks(op: Operator) -> None:
    await _endure(op, dict.fromkeys(op.members, 1.5))


@procedure(weight=0)
async def endure_uneven_disks(op: Operator) -> None:
    """Keep calling while the leader's disk is so slow that it resigns, and each successor needs a slow vote."""
    await op.wait_for_health()
    follower = next(node for node in op.members if node is not op.leader)
    await _endure(op, {op.leader: 3, follower: 0.6})


async def _endure(
    op: Operator,
    flushes: Mapping[Node, float],
    link: tuple[float, float] = (0, inf),
    quiet_seconds: float = QUIET_SECONDS,
) -> None:
    """Require service with the seconds of `flushes`, and the delay and bandwidth of `link` between all nodes."""
    await _begin(op, "Wait for slow disks or links")
    options = {}
    if op.plan.has_dry_runs and (slowest := max(flushes.values(), default=0)) > 2.5:
        # With dry runs, a write can take four flushes, for which the manual advises a longer timeout.
        options["timeout"] = 4 * slowest + 1
        op.record.counts["excused: a longer timeout for dry runs on slow disks"] += 1
    loads = [Load(op, "writer", LOAD_KEYS, b"small", **options), Load(op, "reader", LOAD_KEYS)]
    for load in loads:
        await load.start(2)
    with _lasting_fault(op):
        for node, seconds in flushes.items():
            op.faults.slow_down_disk(node, seconds, until=inf)
        if link != (0, inf):
            op.faults.slow_down_links(_links_between_members(op), *link, until=inf)
        await progress.require_service(op, loads, quiet_seconds)
    for load in loads:
        load.stop()


@procedure(weight=0)
async def endure_burst(op: Operator) -> None:
    """Send more than thin links can carry, gradually or at once. They are between the nodes, or lead to them."""
    random = op.random
    factor, seconds = random.choice([(3, 12), (6, 6), (300, 0.15)])
    is_replicated = any(len(raft.configuration.voters) > 1 for node in op.members for raft in node.rafts.values())
    thins_peers = is_replicated and random.random() < 0.8
    await _burst(op, factor, seconds, retries=random.choice([0, 2]), thins_peers=thins_peers)


@procedure(weight=0)
async def endure_retried_burst(op: Operator) -> None:
    await _burst(op, 3, 12, retries=2)


@procedure(weight=0)
async def endure_sudden_burst(op: Operator) -> None:
    await _burst(op, 300, 0.15, retries=0)


async def _burst(op: Operator, factor: float, seconds: float, *, retries: int, thins_peers: bool = True) -> None:
    """Write at half of a thin link's capacity, except for `seconds` at `factor` times that capacity."""
    await _begin(op, "Wait for the end of a burst")
    load = Load(op, "writer", LOAD_KEYS[:4], bytes(VALUE_BYTES), retries)
    links = _links_between_members(op) if thins_peers else [("writer", node.name) for node in op.members]
    with _lasting_fault(op):
        op.faults.slow_down_links(links, 0.015, THIN_BYTES_PER_SECOND, until=inf)
        await load.start(CAPACITY / 2)
        former_rate = await progress.measure_rate(load)
        op.record.comment(f"Burst of {seconds} s: {factor * CAPACITY:.0f} writes a second, with {retries} retries.")
        await load.burst(factor * CAPACITY, seconds)
        await progress.require_recovery(op, load, former_rate)
    load.stop()


@procedure(weight=0)
async def upload_slowly(op: Operator) -> None:
    """Write a value that takes 15 s to reach a node."""
    await _begin(op, "Upload a value over a thin link")
    op.faults.slow_down_links([("uploader", node.name) for node in op.members], 0.015, 20_000, until=inf)

    async def upload() -> None:
        try:
            async with aegis.connect([node.listen for node in op.members], timeout=20) as db:
                await db.put("upload", bytes(300_000))
        except OUTAGE as error:
            op.record.violate(UPLOAD_ARRIVES, str(error))

    await spawn(upload(), Process("uploader", [], lambda kind, process: None))


@procedure(weight=0)
async def restart_before_a_crowd(op: Operator) -> None:
    """Restart a majority while clients wait. Each stands for 40, so a status report takes 4 ms instead of 0.1."""

    def report_slowly(report: Any, node: ServerNode, **options: Any) -> Any:
        CURRENT.get().block(0.004)
        return report(node, **options)

    await _begin(op, "Restart a majority while many clients wait")
    stopped = op.members[: len(op.members) // 2 + 1]
    await op.stop(*stopped)
    with _lasting_fault(op), around(ServerNode, "status_report", report_slowly).applied():
        crowd = [Load(op, f"client {number}", LOAD_KEYS[:1], retries=1) for number in range(100)]
        for load in crowd:
            spawn(load.call_each_key())
            await asyncio.sleep(1 / len(crowd))
        for node in stopped:
            op.nodes.start(node)
        await asyncio.sleep(5)
    if waiting := sum(not load.successes_since(0) for load in crowd):
        op.record.violate(CROWD_IS_SERVED, f"{waiting} of {len(crowd)} still wait after 5 s")
    for load in crowd:
        load.stop()


@procedure(weight=0)
async def endure_flapping_link(op: Operator) -> None:
    """Cut a shard's preferred leader off again and again. In the end, that must cause no more elections."""
    await _begin(op, "Wait while a link flaps")
    node = next(each for each in op.nodes.leading if any(raft.is_leader for raft in _shards_of(each)))
    for gaps in (10, 4):
        terms = progress.terms_of(op)
        for _ in range(gaps):
            op.faults.cut_off([node], 0.5)
            await asyncio.sleep(2.5)
    if (later := progress.terms_of(op)) != terms:
        op.record.violate(SHARDS_STAY_AWAY, f"the last gaps have raised the terms from {terms} to {later}")


def _shards_of(node: Node) -> list[Any]:
    return [raft for raft in node.rafts.values() if raft is not node.home]


def _links_between_members(op: Operator) -> list[tuple[str, str]]:
    return [*permutations([node.name for node in op.members], 2)]


async def _begin(op: Operator, text: str) -> None:
    """Announce a procedure without faults, and wait for a healthy cluster."""
    await op.faults.calm()
    await op.wait_for_health()
    op.record.comment(f"--- {text}")


@contextmanager
def _lasting_fault(op: Operator) -> Iterator[None]:
    """Count the block as a fault for the workloads, and make all disks and links quick at its end."""
    op.faults.end, op.is_judging_progress = inf, True
    yield
    op.is_judging_progress = False
    op.faults.end_slowness()
