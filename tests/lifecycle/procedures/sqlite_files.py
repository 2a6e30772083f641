"""Flawed files of an SQLite engine, and its full disks: "Repair a damaged SQLite file" in docs/how-to/recovery.md.

These heal by themselves. The operator only watches, takes copies meanwhile, and deletes the files that were kept.
The procedures have no weight, because a plan names them.
"""

import asyncio
from functools import partial
from pathlib import Path

import aegis_replication as aegis
from aegis_replication._base.sqlite_files import ENGINE_FILE
from aegis_replication.errors import Unavailable
from tests.lifecycle.canary import Canary
from tests.lifecycle.nodes import Node
from tests.lifecycle.operator import Operator
from tests.lifecycle.procedures.divergence import delete_copies, holders, plant, replica_count, require_agreement
from tests.lifecycle.procedures.registry import PROCEDURES, procedure
from tests.lifecycle.processes import now
from tests.lifecycle.record import Invariant
from tests.lifecycle.status import require_healthy_status
from tests.support.sqlite_damage import cut, is_intact, zero_header, zero_page

HEALS = Invariant("a damaged file heals")
NO_SPREAD = Invariant("no copy has the damage")
MAJORITY_ALARM = Invariant("an alarm stays if most voters have replaced their files")
RESUMES = Invariant("an engine resumes after a full disk")

HARM = {
    "a zeroed page": partial(zero_page, tree="registers"),
    "a zeroed header": zero_header,
    "its end cut off": cut,
    "an edit": None,
}


@procedure(lambda op: op.plan.has_dry_runs and replica_count(op) >= 2, weight=0)
async def damage_files(op: Operator) -> None:
    """Harm the files of one replica, or of all voters but one. Take an export meanwhile, and perhaps move a shard."""
    canary, nodes = await plant(op, "Let files be damaged")
    voters = [node for node in nodes if node.name in nodes[0].rafts[canary.group].configuration.voters]
    if len(voters) < 2:
        return
    harmed = op.random.sample(voters, op.random.choice([1, 1, len(voters) - 1]))
    if not await _harm(op, canary, harmed):
        return
    op.begin("Wait until the files have healed", harmed[0])
    first_event = len(op.record.events)
    for node in harmed:
        op.nodes.start(node)
    if len(harmed) == 1 and not op.sharding and op.random.random() < 0.5:  # a leader's file is the one that is copied
        await op.wait_for_members()
        name = harmed[0].name
        await op.run(
            f"aegis cluster transfer-leader {name}", lambda db: db.transfer_leader(name), ends_with=aegis.AegisError
        )
    await _check_export(op, canary)
    await op.faults.calm()
    await op.insist(HEALS, partial(_require_intact, op, canary))
    await op.wait_for_health()
    op.rows.unreadable = set()
    # A node that lags may get an ordinary snapshot before it has read the damaged page, and then sets nothing aside.
    aware = [node for node in harmed if _has_logged_flaw(op.record.events[first_event:], canary, node)]
    if 2 * len(aware) > len(voters) and {*harmed} <= {*holders(op, canary)}:
        await op.ask(MAJORITY_ALARM, _require_alarm)
    await delete_copies(op)


async def _harm(op: Operator, canary: Canary, nodes: list[Node]) -> bool:
    """Stop the nodes, and harm their files. Return False, and start them again, unless each has closed its file."""
    files = {node: canary.file_on(node) for node in nodes}
    for node in nodes:
        await op.nodes.stop(node)
    if not all(map(_is_sealed, files.values())):
        for node in nodes:
            op.nodes.start(node)
        return False
    op.rows.unreadable = {node.name for node in nodes}
    for node, file in files.items():
        kind = op.random.choice([*HARM])
        op.record.comment(f"{file} gets {kind}.")
        op.record.counts[f"damaged: an SQLite file with {kind}"] += 1
        (HARM[kind] or partial(canary.edit, node))(file)
        node.disk.reset(node.disk.image(after_power_cut=False))
    return True


def _is_sealed(file: Path) -> bool:
    return Path(f"{file}-seal").exists()


def _has_logged_flaw(events: list[str], canary: Canary, node: Node) -> bool:
    return any(f" group={canary.group} node={node.name} " in line and ENGINE_FILE in line for line in events)


async def _check_export(op: Operator, canary: Canary) -> None:
    """Export the canary's group, perhaps after a move, and check that file."""
    if PROCEDURES["move"].applies(op) and op.random.random() < 0.5:
        await PROCEDURES["move"].run(op)
    file, shard = Path("spare.db"), canary.group if op.sharding else None
    line = f"aegis export {file} --force" + f" --shard {shard}" * bool(shard)
    await op.run(line, lambda db: db.export_sqlite(file, shard=shard, overwrite=True, timeout=10))
    if not is_intact(file) or canary.value_in(file) != canary.value:
        op.record.violate(NO_SPREAD, f"{file} has it")


def _require_intact(op: Operator, canary: Canary) -> None:
    require_agreement(op, canary)
    if damaged := [node.name for node in holders(op, canary) if not is_intact(canary.file_on(node))]:
        raise Unavailable(f"the files of {damaged} are damaged")


async def _require_alarm(db: aegis.Client) -> None:
    try:
        await require_healthy_status(db)
    except Unavailable as problems:
        if "have set their states aside" in str(problems):
            return
        raise
    raise Unavailable("`aegis status` reports no problem")


@procedure(lambda op: op.plan.has_dry_runs, weight=0)
async def fill_disks(op: Operator) -> None:
    """Let the engines of some members, or of all, find their disks full for a while."""
    op.record.comment("--- Let disks fill up")
    await op.faults.calm()
    await op.wait_for_health()
    seconds = op.random.uniform(0.5, 10)
    for node in op.random.sample(op.members, op.random.randint(1, len(op.members))):
        op.record.comment(f"The disk of {node.name} is full for {seconds:.1f} s.")
        node.disk.full_until = now() + seconds
    op.faults.lasts(seconds)
    await op.ask(RESUMES, partial(op.put, key="spare"))
    await op.faults.calm()
    await asyncio.sleep(0.1)

    def require_running() -> None:
        for node in op.members:
            if halts := [each.halted for each in node.running.groups.replicas.values() if each.halted]:
                raise Unavailable(f"{node.name} {halts[0]}")

    await op.insist(RESUMES, require_running)
