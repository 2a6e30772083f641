"""A cluster's life: its birth, the procedures, and the final checks."""

from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial

import aegis_replication as aegis
from aegis_replication.errors import Unauthenticated
from tests.lifecycle.births import BIRTHS
from tests.lifecycle.invariants import USERS_IN_FORCE
from tests.lifecycle.nodes import Node
from tests.lifecycle.operator import Operator
from tests.lifecycle.procedures import PROCEDURES, members

PROCEDURES_PER_RUN = 8
PROCEDURES_BEFORE_ENDING = 4
PROCEDURES_OF_LARGE_CLUSTER = 2


async def live(op: Operator) -> None:
    """Take a cluster through its life, beside the workloads."""
    for workload in op.workloads:
        workload.start()
    birth = op.plan.birth or _draw(op, {name: each.weight for name, each in BIRTHS.items()})
    op.record.counts[f"birth: {birth}"] += 1
    await BIRTHS[birth].run(op)
    if op.sharding and len(op.members) < op.sharding.replication_factor:  # as `shard_by` has implied it
        await op.wait_for_healthy_status()
        await members.join_for_replicas(op)
    for workload in op.workloads:
        await workload.prepare()
    for name in op.plan.script.split() or _draw_procedures(op):
        if PROCEDURES[name].applies(op):
            op.record.counts[f"procedure: {name}"] += 1
            await PROCEDURES[name].run(op)
    await _end(op)
    _count_traits(op)


def _draw_procedures(op: Operator) -> Iterator[str]:
    """Yield procedures that apply at that moment. Each run omits some, so that the others combine more often."""
    offered = op.plan.procedures.split() or [
        name for name, each in PROCEDURES.items() if each.weight and (name == "join_two" or op.random.random() < 0.7)
    ]
    count = PROCEDURES_BEFORE_ENDING if op.plan.ending else PROCEDURES_PER_RUN
    for step in range(PROCEDURES_OF_LARGE_CLUSTER if op.plan.is_large else count):
        yield from filter(None, op.plan.interludes[step : step + 1])
        if weights := {name: PROCEDURES[name].weight for name in offered if PROCEDURES[name].applies(op)}:
            yield _draw(op, weights)
    if op.plan.ending:
        yield op.plan.ending


def _draw(op: Operator, weights: Mapping[str, float]) -> str:
    """Draw a birth or a procedure. Those that a workload favours weigh more."""
    favoured = [weight * max(each.favours.get(name, 1) for each in op.workloads) for name, weight in weights.items()]
    return op.random.choices([*weights], favoured)[0]


async def _end(op: Operator) -> None:
    op.record.comment("--- The end")
    await op.wait_for_progress()
    for workload in op.workloads:
        await workload.stop()
    for node in op.members:
        await op.ask(f"calls through {node.name}", partial(_visit, op, node), at=node)
    for workload in op.workloads:
        await workload.check_end()
    await op.wait_for_healthy_status()


async def _visit(op: Operator, node: Node, db: aegis.Client) -> None:
    """Check that a node serves, and that it refuses a client without a token if there are users."""
    await op.put(db, "visitor")
    for workload in op.workloads:
        await workload.visit(db, node)
    if op.has_users:
        try:
            async with aegis.connect(node.listen, timeout=1) as stranger:
                await stranger.members()
        except Unauthenticated:
            return
        op.record.violate(USERS_IN_FORCE, f"{node.name} has admitted a client without a token")


def _count_traits(op: Operator) -> None:
    plan = op.plan
    traits = {
        "shards": op.sharding,
        "nine or more founders": plan.is_large,
        "users": op.has_users,
        f"the engine {plan.state_machine.partition(':')[2]}": plan.state_machine,
        "the disk store": "disk" in plan.stores,
        "shared hosts or zones": plan.sites,
        "the default snapshots": "snapshot_threshold" not in plan.raft,
        "the default timeouts": "election_timeout" not in plan.raft,
    }
    op.record.counts += Counter(f"runs with {name}" for name, value in traits.items() if value)
