"""Replacing nodes, one or many: docs/how-to/operations.md and sharding.md."""

import asyncio

from aegis_replication.cluster import Cluster
from aegis_replication.errors import Unavailable, UnknownMember
from tests.lifecycle.invariants import CATALOG_KEEPS_VOTERS, CHANGE_COMMITTED
from tests.lifecycle.nodes import Node
from tests.lifecycle.operator import Operator
from tests.lifecycle.procedures import members
from tests.lifecycle.procedures.registry import procedure
from tests.lifecycle.processes import spawn


@procedure(lambda op: not op.sharding)
async def replace(op: Operator) -> None:
    old, new = op.random.choice(op.voters), op.spare_node()
    op.begin(f"Replace {old.name} with {new.name}", new)
    await members.add(op, new, is_learner=True)
    if len(op.voters) > 2 and op.random.random() < 0.3:  # the old node may be down
        if "objects" in op.plan.workloads:  # a replacement would wait for the only node that has them
            await op.wait_for_healthy_status()
        await op.stop(old)
    await _order_replacement(op, old, new, waits=True)
    await _finish_replacement(op, old, new)


@procedure(lambda op: not op.sharding)
async def replace_before_start(op: Operator) -> None:
    """Order a replacement, and only then start the new node. With --no-wait, the command has returned by then."""
    old, new, waits = op.random.choice(op.voters), op.spare_node(), op.random.random() < 0.5
    op.begin(f"Replace {old.name} with {new.name}, which hasn't started", new)
    command = spawn(_order_replacement(op, old, new, waits=waits))
    await (asyncio.sleep(op.random.uniform(0.1, 2)) if waits else command)
    op.start_joining(new, is_learner=True)
    op.members.append(new)
    await command
    if not waits:
        await members.wait_until_gone(op, old)
    await _finish_replacement(op, old, new)


async def _order_replacement(op: Operator, old: Node, new: Node, *, waits: bool) -> None:
    members.announce_removal(op, old)
    line = f"aegis node replace {old.name} {new.name}={new.peer_listen}{'' if waits else ' --no-wait'}"
    await op.run(line, lambda db: db.replace_node(old.name, new.name, new.peer_listen, wait=waits))
    if waits and (committed := op.invariants.committed_members).is_voter(old.name):
        op.record.violate(CHANGE_COMMITTED, f"{old.name} still votes in {committed}")


async def _finish_replacement(op: Operator, old: Node, new: Node) -> None:
    op.learners.discard(new)
    await members.retire(op, old)
    await op.wait_for_members()


@procedure(lambda op: len(op.members) <= 3, weight=0.4)
async def replace_all(op: Operator) -> None:
    """Replace each member in turn: add a node, and then remove the running member."""
    for old in op.members[:]:
        new = op.spare_node()
        op.begin(f"Add {new.name}, and remove {old.name}", op.random.choice([old, new]))
        await members.add(op, new)
        await members.drop(op, old)
        await op.wait_for_members()


@procedure(lambda op: len(op.members) == len(members.replaceable(op)) == 3)
async def replace_all_stopped(op: Operator) -> None:
    """Replace each member in turn: stop it, remove it, add a node, and wait only for a healthy status."""
    for old in op.members[:]:
        await op.wait_for_healthy_status()
        op.begin(f"Stop {old.name}, and replace it")
        await op.stop(old)
        await members.drop(op, old)
        op.faults.arm(new := op.spare_node())
        await members.add(op, new)


@procedure(lambda op: op.sharding and 2 <= len(op.members) <= 5)
async def decommission_several(op: Operator) -> None:
    """Add as many nodes as the shards need, and decommission up to three of the earlier members at once."""
    leaving = op.random.sample(op.members, min(len(op.members), op.random.choice([2, 3, 3])))
    op.begin(f"Decommission {', '.join(node.name for node in leaving)}", leaving[0])
    op.learners.clear()
    while len(op.members) - len(leaving) < op.sharding.replication_factor:
        await members.add(op, op.spare_node())
    waits = op.random.random() < 0.5
    await asyncio.gather(*[_decommission(op, node, waits=waits) for node in leaving])
    await op.wait_for_members()


@procedure(lambda op: op.sharding, weight=0)
async def decommission_voters(op: Operator) -> None:
    """Add nodes until three or more are learners of the catalog, and decommission all its voters at once."""
    staying = op.random.choice([3, 3, 4, 5])
    await op.wait_for_progress()
    while (lacking := staying - len(op.members) + len(op.voters)) > 0:
        op.begin(f"Add {lacking} of the nodes that will stay")
        for _ in range(lacking):
            op.start_joining(node := op.spare_node(), is_learner=len(op.voters) >= 3)
            op.members.append(node)
        await op.wait_for_progress()
    leaving, waits = op.voters[:], op.random.random() < 0.5
    op.begin(f"Decommission all voters: {', '.join(node.name for node in leaving)}", leaving[0])
    op.learners.clear()
    await asyncio.gather(*[_decommission(op, node, waits=waits) for node in leaving])

    def check() -> None:
        if len(voters := op.leader.home.configuration.voters) < min(len(leaving), 3):
            raise Unavailable(f"of {len(op.members)} members, only {voters} vote")

    await op.insist(CATALOG_KEEPS_VOTERS, check)
    await op.wait_for_members()


async def _decommission(op: Operator, node: Node, *, waits: bool) -> None:
    members.announce_removal(op, node)
    line = f"aegis node decommission {node.name}{'' if waits else ' --no-wait'}"
    await op.run(line, lambda db: Cluster(db).decommission(node.name, wait=waits, timeout=2), ends_with=UnknownMember)
    if not waits:
        await members.wait_until_gone(op, node)
    await members.retire(op, node)
