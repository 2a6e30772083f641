"""Changes that keep the members: restarts, addresses, stores, the entry format, users, leases and exports."""

import asyncio
from pathlib import Path

import aegis_replication as aegis
from aegis_replication.errors import InvalidCommand, Unavailable
from aegis_replication.log import FORMAT_HIGHEST
from tests.lifecycle.nodes import TOKEN
from tests.lifecycle.operator import Operator
from tests.lifecycle.procedures.registry import procedure


@procedure(weight=0.5)
async def wait(op: Operator) -> None:
    """Let time pass, in which garbage is collected, leases are renewed, and clients discover nodes."""
    op.begin("Wait")
    await asyncio.sleep(op.random.uniform(5, 10))


@procedure(lambda op: len(op.members) > 1, weight=0.3)
async def ride_out_partition(op: Operator) -> None:
    """Do nothing while a node is cut off from the others."""
    op.begin("Wait for the network")
    op.faults.cut_off([op.random.choice(op.members)], seconds := op.random.uniform(2, 5))
    await asyncio.sleep(seconds + 0.5)


@procedure(weight=0.5)
async def restart_all(op: Operator) -> None:
    """Restart the nodes one by one, as for a change of settings."""
    op.begin("Restart all nodes")
    for node in op.members:
        await op.wait_for_health()
        await op.restart(node)


@procedure()
async def change_address(op: Operator) -> None:
    await op.wait_for_health()
    node = op.random.choice(op.members)
    op.begin(f"Move {node.name} to other addresses", node)
    await op.stop(node)
    op.nodes.relocate(node)
    op.nodes.start(node)
    await op.wait_for_health()


@procedure()
async def change_all_addresses(op: Operator) -> None:
    await op.wait_for_health()
    op.begin("Change all addresses")
    await op.stop(*op.members)
    for node in op.members:
        op.nodes.relocate(node)
    for node in op.members:
        node.peers, node.join = op.members[:], []
        node.flags = {name: value for name, value in node.flags.items() if name != "learner"}
        op.nodes.start(node)
    await op.wait_for_health()


@procedure(lambda op: "disk" in op.plan.stores, weight=2)
async def change_store(op: Operator) -> None:
    """Convert a node to the other store. Sometimes the operator interrupts that, and converts it back."""
    node = op.random.choice(op.members)
    op.begin(f"Change the store of {node.name}", node)
    for _ in range(op.random.choice([1, 1, 2])):
        node.store = "disk" if node.store == "memory" else "memory"
        await op.restart(node)
        await op.faults.some_moment(node)
    await op.wait_for_health()


@procedure(lambda op: "format_highest" in op.plan.raft, weight=2)
async def raise_format(op: Operator) -> None:
    """End the time in which an upgrade can be rolled back, with a rolling restart."""
    op.begin("Remove format_highest from the configuration files")
    del op.plan.raft["format_highest"]
    for node in op.removed:
        node.raft.pop("format_highest")
    for node in op.members:
        await op.wait_for_health()
        await op.stop(node)
        del node.raft["format_highest"]
        op.nodes.start(node)

    def check() -> None:
        if (used := op.leader.home.configuration.format) != FORMAT_HIGHEST:
            raise Unavailable(f"the cluster still uses format {used}")

    await op.insist("the switch of the entry format", check)


@procedure(lambda op: not op.has_users)
async def add_users(op: Operator) -> None:
    """Add the first user. Nodes that start from now on get its token, with which they can join."""
    op.begin("Add users")
    Path("root.token").write_text(TOKEN)  # noqa: ASYNC240
    op.nodes.flags["join_token_file"], op.has_users = "root.token", True

    async def add_admin(db: aegis.Client) -> None:
        if not await db.users():  # or an earlier attempt has succeeded
            await db.add_user("root", "admin", token=TOKEN)

    await op.run("aegis auth user add root --role admin > root.token", add_admin)
    op.record.command("export AEGIS_TOKEN_FILE=root.token")


@procedure(weight=0.5)
async def set_leases(op: Operator) -> None:
    is_on = op.random.random() < 0.8
    op.begin("Set read leases")
    await op.run(f"aegis cluster lease {'on' if is_on else 'off'}", lambda db: db.set_lease(is_on))


@procedure(lambda op: "objects" in op.plan.workloads, weight=2)
async def export_objects(op: Operator) -> None:
    op.begin("Export the objects")
    file = f"{len(op.exports)}.objects"
    op.exports[file] = await op.run(f"aegis crdt export {file}", lambda db: db.export_crdts())


@procedure(lambda op: op.exports, weight=4)
async def import_objects(op: Operator) -> None:
    """Import an earlier export, perhaps of an earlier cluster. After a garbage collection, that may be refused."""
    op.begin("Import objects")
    file, export = op.random.choice([*op.exports.items()])
    result = await op.run(f"aegis crdt import {file}", lambda db: db.import_crdts(export), ends_with=InvalidCommand)
    op.record.counts[f"{'refused' if result is None else 'done'}: aegis crdt import"] += 1
