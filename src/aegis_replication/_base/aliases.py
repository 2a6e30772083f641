"""The import paths of earlier releases, and the finder that serves them.

Programs written against an earlier release must keep working, also if they import a module that has moved since. A file
at each old path that imports the names again would make a second module, in which a patch or an assignment has no
effect on the real one.

An old module path gives the same module object as its new path. An old package is a stand-in that forwards attribute
lookups, because its modules may now lie in several packages. New code uses neither.

Type checkers can't follow an alias. For them, the wheel has a stub at each old path that a release has documented, and
at those of release 0.3.0. The stubs lie in stubs/, so that the source tree shows no old package. Only that of
`state_machine.key_value`, which the manual still names, lies in the tree, where an editable install has it too.
"""

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, Final

_PACKAGE_PREFIX: Final = "aegis_replication."


class AliasImporter:
    """The finder and loader of old paths."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a spec if `name` is an old path, else None."""
        old = name.removeprefix(_PACKAGE_PREFIX)
        if old == name or not is_moved(old):
            return None
        return ModuleSpec(name, self, is_package=old in MOVED_PACKAGES)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let the import system create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Make `module` the stand-in of an old package, or replace it with the moved module."""
        old = module.__name__.removeprefix(_PACKAGE_PREFIX)
        if old in MOVED_PACKAGES:
            vars(module)["__getattr__"] = partial(_package_attribute, old)
        else:
            sys.modules[module.__name__] = moved = import_module(_PACKAGE_PREFIX + _new_module_path(old))
            # A thread that has waited for this import still holds `module`.
            public = {name: each for name, each in vars(moved).items() if not name.startswith("_")}  # for `import *`
            vars(module).update(public, __getattr__=partial(getattr, moved))

    def get_code(self, name: str) -> CodeType:
        """Return the code of a moved module, for `python -m`."""
        spec = _spec_of(_new_module_path(name.removeprefix(_PACKAGE_PREFIX)))
        code: CodeType = spec.loader.get_code(spec.name)
        return code


def install_alias_importer() -> None:
    """Put the finder first, so that a leftover `__pycache__` of an old package isn't taken for a namespace package."""
    sys.meta_path.insert(0, AliasImporter())


def serve_moved_attributes(package: str) -> None:
    """Make the modules that have left the package with the full name `package` its attributes at their first use."""

    def attribute(name: str) -> ModuleType:
        if not is_moved(f"{package}.{name}".removeprefix(_PACKAGE_PREFIX)):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return import_module(f"{package}.{name}")

    vars(sys.modules[package])["__getattr__"] = attribute


def is_moved(path: str) -> bool:
    """Return whether `path`, relative to the root package, is an old path."""
    return path in MOVED_PACKAGES or bool(_new_module_path(path))


def _new_module_path(old: str) -> str:
    """Return the new path of a module that is in MOVED_MODULES or has moved with its package; "" for any other."""
    package, _, name = old.rpartition(".")
    if old in MOVED_MODULES or package not in MOVED_PACKAGES:
        return MOVED_MODULES.get(old, "")
    spec = _spec_of(new := f"{MOVED_PACKAGES[package]}.{name}")
    # No subpackage: its modules would be loaded a second time under the old path.
    return new if spec and spec.submodule_search_locations is None else ""


def _spec_of(path: str) -> Any:
    """Return the spec of the module at `path`, relative to the root package; None if there is no such module."""
    from importlib.util import find_spec

    return find_spec(_PACKAGE_PREFIX + path)


def _package_attribute(package: str, name: str) -> Any:
    if is_moved(f"{package}.{name}"):
        return import_module(f"{_PACKAGE_PREFIX}{package}.{name}")
    return getattr(import_module(_PACKAGE_PREFIX + MOVED_PACKAGES[package]), name)


MOVED_PACKAGES: Final = {
    "admin_http": "_server.http",
    "bench": "_tools.bench",
    "client": "_client",
    "consensus": "_core.consensus",
    "cross_shard": "_core.transactions",
    "demo": "_tools.demo",
    "engine": "_core.engine",
    "engine.objects": "_core.objects.service",
    "engine.shards": "_core.sharding",
    "node": "_server.node",
    "objects": "_core.objects",
    "observability": "_server.observability",
    "offline": "_server.offline",
    "security": "_core.auth",
    "verify": "_tools.verify",
}

# The modules that are not in the new package of their old one, or have another name there.
MOVED_MODULES: Final = {
    "access": "_core.auth.rules",
    "admin": "_core.protocol.admin",
    "admin_http.connection": "_server.http.port",
    "admin_http.figures": "_server.http.metrics",
    "arguments": "_base.arguments",
    "assembly": "_server.assembly",
    "atomic_commit": "_core.transactions.atomic_commit",
    "bench.shards": "_tools.bench.kv",
    "certificates": "transport.certificates",
    "cli.endings": "cli.exit_codes",
    "cli.shard_status": "_server.observability.diagnosis",
    "client.backup": "_client.admin.backup",
    "client.calls": "_client.rpc.calls",
    "client.commits": "_client.transactions.commits",
    "client.endpoints": "_client.rpc.endpoints",
    "client.exchange": "_client.rpc.exchange",
    "client.groups": "_client.rpc.groups",
    "client.instances": "_client.classes.instances",
    "client.layouts": "_client.sharding.layouts",
    "client.leadership": "_client.rpc.leadership",
    "client.levels": "_client.rpc.levels",
    "client.links": "_client.rpc.links",
    "client.local_ports": "_client.rpc.local_ports",
    "client.locators": "_client.rpc.locators",
    "client.machines": "_client.classes.proxies",
    "client.members": "_client.admin.members",
    "client.merging": "_client.sharding.merging",
    "client.object_calls": "_client.objects.calls",
    "client.object_transfers": "_client.objects.transfers",
    "client.objects": "_client.objects.handle",
    "client.patience": "_client.rpc.timeouts",
    "client.replicas": "_client.rpc.replicas",
    "client.router": "_client.rpc.router",
    "client.routes": "_client.rpc.routes",
    "client.session": "_client.rpc.session",
    "client.settlements": "_client.transactions.resolution",
    "client.shard_backup": "_client.admin.shard_backup",
    "client.shards": "_client.sharding.shards",
    "client.tokens": "_client.rpc.tokens",
    "client.transactions": "_client.transactions.transaction",
    "client.unknown_writes": "_client.rpc.writer",
    "client.unsettled": "_client.transactions.unresolved",
    "client.users": "_client.admin.users",
    "client.writer": "_client.rpc.writer",
    "consensus.founding": "_core.consensus.bootstrap",
    "consensus.handover": "_core.consensus.leadership_transfer",
    "consensus.introduction": "_core.consensus.peer_info",
    "consensus.lease": "_core.consensus.leader_lease",
    "consensus.node": "_core.consensus.raft",
    "cross_shard.settling": "_core.transactions.resolution",
    "decoding": "_base.decoding",
    "demo.watch": "_tools.demo.leader_monitor",
    "embedded": "_server.embedded",
    "engine.access_changes": "_core.auth.changes",
    "engine.administration": "_core.replica.administration",
    "engine.backups": "_core.replica.legacy.backups",
    "engine.commands": "_core.replica.commands",
    "engine.comparison": "_core.replica.comparison",
    "engine.effects": "_core.replica.effects",
    "engine.events": "_core.replica.events",
    "engine.intake": "_core.replica.intake",
    "engine.proposal_counts": "_core.replica.commands",
    "engine.reads": "_core.replica.reads",
    "engine.replica": "_core.replica.replica",
    "engine.replies": "_core.protocol.replies",
    "engine.restoring": "_core.replica.restoring",
    "engine.shards.gathering": "_core.sharding.batching",
    "engine.shards.settler": "_core.sharding.resolver",
    "engine.shards.steering": "_core.sharding.reconciliation",
    "engine.shards.survey": "_core.sharding.node_reports",
    "engine.shards.weighing": "_core.sharding.sizing",
    "engine.snapshot_flow": "_core.replica.snapshot_flow",
    "engine.snapshot_policy": "_core.replica.snapshots",
    "engine.snapshot_sending": "_core.replica.snapshot_sending",
    "engine.snapshots": "_core.replica.snapshots",
    "engine.spec": "_core.replica.spec",
    "engine.stamps": "_core.replica.stamps",
    "engine.waits": "_core.transactions.lock_waits",
    "forks": "_base.forks",
    "hash.codec": "hash.base",
    "histogram": "_base.histogram",
    "ids": "_base.ids",
    "joining": "_server.joining",
    "link_proxy": "_tools.harness.link_proxy",
    "local": "_server.local",
    "loop_thread": "_base.loop_thread",
    "management": "_core.protocol.management",
    "node.backup_work": "_server.runtime.legacy",
    "node.beginning": "_server.node.startup",
    "node.catalog_news": "_server.node.notifications",
    "node.clock": "_base.clock",
    "node.drain": "_server.node.node",
    "node.failures": "_server.node.guard",
    "node.figures": "_server.node.metrics",
    "node.log_work": "_server.runtime.log_work",
    "node.news": "_server.node.notifications",
    "node.snapshot_work": "_server.runtime.snapshot_work",
    "node.turn_timer": "_server.runtime.turn_scheduler",
    "objects.marks": "_core.objects.version_vectors",
    "offline.refounding": "_server.offline.bootstrap",
    "offline.setting_aside": "_server.offline.quarantine",
    "partition.codec": "partition.strategy",
    "processes": "_tools.harness.processes",
    "simulation.altered": "simulation.faults.wrong_data",
    "simulation.backpressure": "simulation.faults.leaders",
    "simulation.bit_rot": "simulation.faults.bit_rot",
    "simulation.checkers.pressure": "simulation.checkers.intake",
    "simulation.checkers.watch": "simulation.checkers.invariants",
    "simulation.churn": "simulation.faults.churn",
    "simulation.clocks": "simulation.faults.timing",
    "simulation.disaster_recovery": "simulation.faults.disaster_recovery",
    "simulation.echoes": "simulation.faults.leaders",
    "simulation.foreign": "simulation.faults.wrong_data",
    "simulation.isolated_leader": "simulation.faults.leaders",
    "simulation.last_resort": "simulation.faults.disaster_recovery",
    "simulation.links": "simulation.faults.nemesis",
    "simulation.mounts": "simulation.faults.wrong_data",
    "simulation.mutants.pressure": "simulation.mutants.backpressure",
    "simulation.objects.play": "simulation.objects.scenario",
    "simulation.objects.watch": "simulation.objects.invariants",
    "simulation.older_copies": "simulation.faults.wrong_data",
    "simulation.pressure": "simulation.faults.leaders",
    "simulation.rot": "simulation.faults.bit_rot",
    "simulation.shards.play": "simulation.shards.scenario",
    "simulation.shards.tellers": "simulation.shards.transaction_clients",
    "simulation.shards.watch": "simulation.shards.invariants",
    "simulation.solitude": "simulation.faults.leaders",
    "simulation.stale_acks": "simulation.faults.leaders",
    "simulation.standing": "simulation.host",
    "simulation.transfers": "simulation.faults.snapshot_transfers",
    "simulation.upgrades": "simulation.faults.upgrades",
    "state_machine.catalog": "_core.sharding.catalog_machine",
    "state_machine.computed_defaults": "_classes.computed_defaults",
    "state_machine.containers": "_classes.containers",
    "state_machine.footprints": "_keys.footprints",
    "state_machine.frozen_map": "_keys.store.frozen_map",
    "state_machine.index_marks": "_keys.indexes.marks",
    "state_machine.intents": "_core.transactions.intents",
    "state_machine.journal": "_classes.journal",
    "state_machine.key_value": "_keys.machine",
    "state_machine.member_programs": "_classes.member_programs",
    "state_machine.memory_store": "_keys.store.memory",
    "state_machine.ordered_sets": "_classes.legacy.ordered_sets",
    "state_machine.participant": "_core.transactions.participant",
    "state_machine.queues": "_keys.queues",
    "state_machine.shapes": "_classes.shapes",
    "state_machine.sorted_keys": "_keys.store.sorted_keys",
    "state_machine.splitting": "_core.sharding.shard_machine",
    "state_machine.two_phase": "_core.transactions.commands",
    "state_machine.type_forms": "_classes.type_forms",
    "state_machine.user": "_classes.api",
    "state_machine.user_machine": "_classes.machine",
    "storage.mending": "storage.repair",
    "storage.room": "storage.preallocation",
    "storage.sharing": "_base.shared_files",
    "sync.machines": "sync.objects",
    "sync.operations": "sync.client",
    "transport.whereabouts": "transport.peer_addresses",
    "verify.judgement": "_tools.verify.history",
    "wire": "_core.protocol.wire",
}
