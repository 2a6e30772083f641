"""Mishaps from which a second cluster could arise: nodes without their volumes, and old nodes after a recovery."""

import asyncio
from contextlib import suppress
from itertools import combinations

import aegis_replication as aegis
from aegis_replication.errors import AegisError
from tests.lifecycle.disks import Disk
from tests.lifecycle.engines import value_at
from tests.lifecycle.nodes import TOKEN, Node
from tests.lifecycle.operator import Operator
from tests.lifecycle.procedures import disasters, members
from tests.lifecycle.procedures.registry import procedure
from tests.lifecycle.processes import now
from tests.lifecycle.record import Invariant

EMPTIED_WAIT = Invariant("emptied nodes serve no empty database")
OLD_NODES_REFUSE = Invariant("a superseded cluster serves no client")

WITNESS = "witness"  # the key whose value tells the right cluster from any other
FOUNDING_SECONDS = 10  # longer than any node waits before it founds a cluster
MEETING_SECONDS = 4  # of calm, in which every node dials every member that it knows

# --- nodes that restart without their volumes ---


def _majorities(op: Operator) -> list[tuple[Node, ...]]:
    """Return the smallest majorities of the voters in which each node's flags lead it to a node outside.

    Nodes that list only each other can't tell a restart without their volumes from their first start.
    """

    def looks_outside(node: Node, majority: tuple[Node, ...]) -> bool:
        return bool(node.join or {each.name for each in node.peers} - {each.name for each in majority})

    if op.plan.is_large or len(op.voters) < 3:
        return []
    majorities = combinations(op.voters, len(op.voters) // 2 + 1)
    return [majority for majority in majorities if all(looks_outside(node, majority) for node in majority)]


@procedure(_majorities)
async def empty_majority(op: Operator) -> None:
    """After an outage, start most voters without their volumes. Then mount those, or recover from the other nodes."""
    random, value, healthy_at = op.random, await _write_witness(op), op.record.position()
    await op.wait_for_health()
    if not (majorities := _majorities(op)):  # the catalog may have changed its voters meanwhile
        return
    emptied = random.choice(majorities)
    others = [node for node in op.members if node not in emptied]
    healthy_at = healthy_at if disasters.have_every_shard(op, others) else 0
    op.begin(f"Start {', '.join(node.name for node in emptied)} without their volumes", emptied[0])
    await op.before_step()
    await disasters.lose_all_nodes(op)
    volumes = [_start_empty(op, node) for node in emptied]
    await _probe(op, EMPTIED_WAIT, op.members, value, FOUNDING_SECONDS, may_write=False)
    if random.random() < 0.6:
        for node in others:
            op.nodes.start(node)
        await _probe(op, EMPTIED_WAIT, op.members, value, 3, may_write=bool(op.sharding))  # a shard may be whole
    if random.random() < 0.5:
        op.begin("Mount the volumes", emptied[0])
        await op.stop(*emptied)
        for node, volume in zip(emptied, volumes, strict=True):
            _mount(node, volume)
        for node in [node for node in op.members if not node.is_enabled]:
            op.nodes.start(node)
    else:
        op.begin(f"Recover from {', '.join(node.name for node in others)}")
        await disasters.lose_all_nodes(op)
        for node, volume in zip(emptied, volumes, strict=True):
            _mount(node, volume)  # they stay down, unless the recovery finds that it isn't needed
        await disasters.recover_from(op, others, healthy_at)
    await op.wait_for_health()


def _sole_founders(op: Operator) -> list[Node]:
    """Return the members whose flags found a cluster of one, and that the cluster can replace."""
    return [node for node in members.replaceable(op) if node.peers == [node]] if disasters.can_rejoin(op) else []


@procedure(_sole_founders, weight=2)
async def empty_first_node(op: Operator) -> None:
    """After an outage, start the node from which the cluster has grown without its volume, and then the others."""
    value = await _write_witness(op)
    await op.wait_for_health()
    if not (founders := _sole_founders(op)):
        return
    [first] = founders
    op.begin(f"Start {first.name} first, and without its volume")
    await op.faults.calm()  # a sole founder that restarts before the others return can't know of them
    await op.before_step()
    await disasters.lose_all_nodes(op)
    first.is_stray = True
    _start_empty(op, first)
    await asyncio.sleep(op.random.choice([0, FOUNDING_SECONDS, FOUNDING_SECONDS]))
    for node in [node for node in op.members if node is not first]:
        op.nodes.start(node)
    for _ in range(2):
        await asyncio.sleep(MEETING_SECONDS)
        await _probe(op, EMPTIED_WAIT, op.members, value, 1, may_write=True)
        await op.restart(first)
    await op.stop(first)
    first.is_stray = first.may_refuse_to_start = False
    op.begin(f"Replace the disk of {first.name}", first)
    await disasters.rejoin(op, first)


def _start_empty(op: Operator, node: Node) -> Disk:
    """Start a node with its usual flags on an empty directory, and return its real one."""
    volume, node.disk, node.may_refuse_to_start = node.disk, op.nodes.new_disk(), True
    op.nodes.start(node)
    return volume


def _mount(node: Node, volume: Disk) -> None:
    node.disk, node.may_refuse_to_start = volume, False


# --- old nodes ---


@procedure(lambda op: len(op.voters) > 1)
async def boot_old_nodes(op: Operator) -> None:
    """Recover the cluster, and then start the nodes that were given up, on their old directories."""
    await op.wait_for_health()
    earlier, cluster = op.members[:], op.cluster
    await disasters.recover(op)
    if op.cluster == cluster:  # no recovery was needed
        return
    old = [node for node in earlier if node not in op.members]
    value = await _write_witness(op)
    op.begin(f"The machines of {', '.join(node.name for node in old)} boot", op.random.choice(old + op.members))
    for node in old:
        node.is_stray = True
        op.nodes.start(node)
    if op.random.random() < 0.5:  # meanwhile, they revive their cluster if they are a majority
        op.faults.cut_off(old, op.random.uniform(1, 4))
    await asyncio.sleep(1)
    await op.faults.calm()
    await op.wait_for_health()
    await asyncio.sleep(MEETING_SECONDS)
    await _probe(op, OLD_NODES_REFUSE, old + op.members, value, 2, may_write=True)
    await op.stop(*old)


# --- new clients ---


async def _write_witness(op: Operator) -> bytes:
    """Give WITNESS a new value, and return that."""
    position = op.record.position()
    await op.ask("a write", lambda db: op.put(db, WITNESS, position))
    return value_at(position)


async def _probe(
    op: Operator, invariant: Invariant, nodes: list[Node], value: bytes, seconds: float, *, may_write: bool
) -> None:
    """Check for `seconds` that new clients of `nodes`, or of one of them, read `value` or get an error."""
    random, end = op.random, now() + seconds
    while now() < end:
        chosen = random.sample(nodes, random.choice([1, len(nodes)]))
        client, level = f"a client of {', '.join(node.name for node in chosen)}", random.choice(["quorum", "one"])
        op.record.counts[f"probes: {invariant}"] += 1
        async with aegis.connect([node.listen for node in chosen], timeout=0.2, token=TOKEN) as db:
            with suppress(AegisError):
                if (found := await op.get(db, WITNESS, consistency=level)) != value:
                    op.record.violate(invariant, f"at the level {level}, {client} reads {found} instead of {value}")
                op.record.counts[f"probes: {invariant}, answered by the right cluster"] += 1
            if not may_write:
                with suppress(AegisError):
                    await op.put(db, "visitor")
                    op.record.violate(invariant, f"a write of {client} is acknowledged")
        await asyncio.sleep(0.05)
