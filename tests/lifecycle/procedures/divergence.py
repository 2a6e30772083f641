"""Replicas whose states differ: "Repair a diverged replica" in docs/how-to/recovery.md.

No fault strikes before the alarm, because a follower that falls behind would copy a damaged leader.
"""

import asyncio
import shutil
from functools import partial

import aegis_replication as aegis
from aegis_replication._base.ids import DATA_GROUP
from aegis_replication.errors import ChangeRefused, Unavailable
from tests.lifecycle.canary import Canary, kept_copies, wrong_value
from tests.lifecycle.engines import value_at
from tests.lifecycle.nodes import Node
from tests.lifecycle.operator import PATIENCE_SECONDS, Operator
from tests.lifecycle.plan import ENGINES
from tests.lifecycle.procedures.registry import procedure
from tests.lifecycle.processes import Process, now
from tests.lifecycle.record import Invariant

REPAIRED = Invariant("an outvoted replica is repaired")
COPY_KEPT = Invariant("a replaced state is kept")
ALARM_STAYS = Invariant("without a majority, the alarm stays and nothing is replaced")
CHOICE_OBEYED = Invariant("all replicas take the chosen state")

TWO_COMPARISONS_SECONDS = 11


def replica_count(op: Operator) -> int:
    """Return the number of replicas that a group has at rest."""
    return min(len(op.members), op.sharding.replication_factor) if op.sharding else len(op.members)


@procedure(lambda op: replica_count(op) >= 3, weight=0.7)
async def outvote_replica(op: Operator) -> None:
    """Damage the leader or a follower, and wait until it has repaired itself. Sometimes it is restarted meanwhile."""
    canary, nodes = await plant(op, "Let a replica be outvoted")
    if len(nodes) < 3:
        return
    node = op.random.choice([nodes[0], op.random.choice(nodes[1:])])
    damaged = await _damage(op, canary, [node])

    def is_noticed() -> bool:
        return bool(kept_copies(node)) or node.running.groups.replicas[canary.group].replacement.verdict is not None

    began = now()
    while not is_noticed() and now() < began + PATIENCE_SECONDS:  # noqa: ASYNC110
        await asyncio.sleep(0.005)  # the whole repair may take less than a pause of `insist`
    op.begin(f"Wait for the repair of {node.name}", node)
    if op.random.random() < 0.4:
        await op.faults.some_moment(node)
        await op.restart(node)
    await op.insist(REPAIRED, partial(require_agreement, op, canary))
    await _inspect_and_delete_copies(op, canary, damaged, REPAIRED)


@procedure(lambda op: replica_count(op) >= 2, weight=0.5)
async def choose_copy(op: Operator) -> None:
    """Damage half of the replicas or more, each in its own way. Watch the alarm for a while, and choose a right one."""
    canary, nodes = await plant(op, "Let replicas differ without a majority")
    if len(nodes) < 2:
        return
    voters = nodes[0].rafts[canary.group].configuration.voters
    right = op.random.choice([node for node in nodes if node.name in voters])
    others = [node for node in nodes if node is not right]
    damaged = await _damage(op, canary, op.random.sample(others, op.random.randint((len(nodes) + 1) // 2, len(others))))

    def require_alarm() -> None:
        for node in nodes:
            if "no majority agrees" not in (alarm := canary.replica(node).comparison.describe()):
                raise Unavailable(f"{node.name} says {alarm!r}")

    await op.insist(ALARM_STAYS, require_alarm)
    may_lag = _can_catch_up_by_log(op)
    if may_lag and op.random.random() < 0.5:
        await op.restart(right)  # a damaged one might forget its damage
    await asyncio.sleep(TWO_COMPARISONS_SECONDS)
    await op.insist(ALARM_STAYS, require_alarm)
    for node in nodes:
        if (value := canary.value_on(node)) != (wrong_value(node) if node in damaged else canary.value):
            op.record.violate(ALARM_STAYS, f"{node.name} has {value!r}")

    op.begin(f"Choose the copy of {right.name}", right)
    if not may_lag:
        op.faults.disarm()
    await _choose(op, canary, right)
    await _inspect_and_delete_copies(op, canary, damaged, CHOICE_OBEYED)


def _can_catch_up_by_log(op: Operator) -> bool:
    """Return whether a node that is away for some seconds needs no snapshot, which a damaged leader might send."""
    is_replaced_soon = op.sharding and op.sharding.replace_after_ms < 1000 * PATIENCE_SECONDS
    return "snapshot_threshold" not in op.plan.raft and not is_replaced_soon


async def plant(op: Operator, text: str) -> tuple[Canary, list[Node]]:
    """Write a canary in a calm cluster. Return it, and the nodes that have it, the leader first."""
    op.record.comment(f"--- {text}")
    await op.faults.calm()
    position = op.record.position()
    key = f"{op.random.choice('A~')}/{position}"  # before or after all keys that are watched
    await op.ask("a write", partial(op.put, key=key, position=position))
    await op.wait_for_health()
    group = await op.ask(f"aegis shard lookup {key}", lambda db: db.shard_of(key)) if op.sharding else DATA_GROUP
    canary = Canary(key, value_at(position), group)
    await op.insist("the replication of a write", partial(require_agreement, op, canary))
    return canary, sorted(holders(op, canary), key=lambda node: not node.rafts[group].is_leader)


def holders(op: Operator, canary: Canary) -> list[Node]:
    """Return the members of the canary's group, as its leader lists them."""
    rafts = [raft for node in op.members if (raft := node.rafts.get(canary.group)) and raft.is_leader]
    if not rafts:
        raise Unavailable(f"group {canary.group} has no leader")
    return [node for node in op.members if node.name in max(rafts, key=lambda raft: raft.term).configuration.members]


async def _damage(op: Operator, canary: Canary, nodes: list[Node]) -> dict[Node, Process]:
    """Damage the replicas of `nodes` at one moment, and return their processes."""
    op.rows.damaged = {node.name for node in nodes}
    await op.insist("the damage", lambda: [canary.damage(node) for node in nodes])
    for node in nodes:
        role = "leader" if node.rafts[canary.group].is_leader else "follower"
        op.record.comment(f"The value of {canary.key} is damaged on {node.name}, a {role} of group {canary.group}.")
        state = op.plan.state_machine.partition(":")[2] or f"the {node.store} store"
        op.record.counts[f"damaged: {state}, on a {role}{' of a shard' * bool(op.sharding)}"] += 1
    return {node: node.process for node in nodes}


def require_agreement(op: Operator, canary: Canary) -> None:
    """Raise Unavailable unless all replicas have the canary's value, and none reports a difference."""
    for node in holders(op, canary):
        if (value := canary.value_on(node)) != canary.value:
            raise Unavailable(f"{node.name} has {value!r}")
        if alarm := canary.replica(node).comparison.describe():
            raise Unavailable(f"{node.name} says that {alarm}")


async def _choose(op: Operator, canary: Canary, node: Node) -> None:
    """Choose a node's copy until all agree. A fault can undo the choice, or end the difference."""
    shard = canary.group if op.sharding else None
    op.record.command(f"aegis cluster choose-copy {node.name}" + f" --shard {shard}" * bool(shard))
    chosen_at = None

    async def attempt(db: aegis.Client) -> None:
        nonlocal chosen_at
        if chosen_at is None or chosen_at <= op.faults.end + TWO_COMPARISONS_SECONDS < now():
            try:
                await db.choose_copy(node.name, shard=shard, timeout=3)
            except ChangeRefused as error:
                if "is known to differ" not in str(error):
                    raise
            chosen_at = now()
        require_agreement(op, canary)

    await op.ask(CHOICE_OBEYED, attempt)


async def _inspect_and_delete_copies(
    op: Operator, canary: Canary, damaged: dict[Node, Process], agreement: Invariant
) -> None:
    """Check the copies and their mention in the status. A node that has been restarted may have lost its damage."""
    await op.faults.calm()
    await op.wait_for_health()
    await op.insist(agreement, partial(require_agreement, op, canary))
    op.rows.damaged = set()
    op.rows.repairs += 1
    for node, process in damaged.items():
        may_be_torn = process.is_dead and op.plan.state_machine == ENGINES[0]  # the plain engine flushes no file
        if wrong_value(node) in (values := canary.kept_values(node, may_be_torn=may_be_torn)):
            op.record.counts[f"kept copies with the damage{', after a restart' * process.is_dead}"] += 1
        elif not process.is_dead:
            op.record.violate(COPY_KEPT, f"the copies of {node.name} have {values}")
    await delete_copies(op)


async def delete_copies(op: Operator) -> None:
    """Delete the kept copies of all members. The status must name them until then."""
    for node in op.members:
        _check_status(op, node)
        for path in kept_copies(node):
            op.record.command(f"rm -r {path} && sync")
            shutil.rmtree(path) if path.is_dir() else path.unlink()
            node.disk.on_flushed(path.parent.stat().st_ino)
        _check_status(op, node)


def _check_status(op: Operator, node: Node) -> None:
    """Check that a node's status names kept copies exactly if it has some."""
    warnings, copies = node.running.status_report().warnings, kept_copies(node)
    if any("outvoted-" in text for text in warnings) != bool(copies):
        op.record.violate(COPY_KEPT, f"{node.name} has {[*map(str, copies)]}, and warns of {warnings}")
