"""Read each setting from the part of a running node that applies it.

As a program, this module runs `aegis` with its arguments. A node then answers each line of standard input with its
settings as JSON, and stops at the end of the input.
"""

import asyncio
import json
import logging
import signal
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from aegis_replication._classes.instance_classes import classes_of
from aegis_replication._core.consensus.config import SETTINGS
from aegis_replication._keys.machine import key_value_of
from aegis_replication._server import assembly
from aegis_replication._server.embedded import EmbeddedNode
from aegis_replication._server.observability.logs import JsonFormatter
from aegis_replication.cli.main import main
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.transport.tcp_clients import TcpClientPort
from aegis_replication.transport.tcp_peers import TcpPeerTransport
from tests.support.waiting import HUNG_SECONDS

_DIFFERENT_IN_SHARDS = ("max_uncommitted_bytes", "max_unapplied_bytes", "snapshot_log_bytes", "priority")


async def settings_in_force(member: EmbeddedNode) -> dict[str, Any]:
    """Wait until the node holds keys, and return its settings by key. None means that no part of it uses a setting."""
    async with asyncio.timeout(HUNG_SECONDS):
        while not (member.node.leader and _key_replicas(member)):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    parts: tuple[Callable[[EmbeddedNode], dict[str, Any]], ...] = (_node, _ports, _tls, _raft, _sharding)
    return {key: value for part in parts for key, value in part(member).items()} | _process()


def _key_replicas(member: EmbeddedNode) -> list[Any]:
    return [each for each in member.node.groups.replicas.values() if key_value_of(each.machine) is not None]


def _common(values: list[Any]) -> Any:
    """Return the value that all replicas have, or the list if they differ."""
    return values[0] if len(set(values)) == 1 else values


def _node(member: EmbeddedNode) -> dict[str, Any]:
    node, replicas = member.node, _key_replicas(member)
    storage = node.storage if isinstance(node.storage, DirectoryStorage) else None
    return {
        "cluster.node_id": node.storage.identity.node,
        "cluster.name": node.storage.identity.cluster,
        "cluster.peers": list(node.groups.home.raft.config.peers),
        "cluster.join": node.storage.identity.joins,
        "node.data": Path(storage.path).name if storage else "memory",
        "node.machines": [cls.__name__ for cls in classes_of(replicas[0].machine)],
        "node.state_machine": "own" if node.disk_stats().store == "own" else "",
        "node.learner": node.id in node.groups.home.raft.configuration.learners,
        "node.join_token_file": bool(assembly.read_join_token(member.config)),
        "node.rescue_token_file": bool(node.guard._rescue_rights_by_digest),
        "node.insecure": member.config.node.insecure,  # only the checks before the start use it
        "replication.consistency_level": node.status_report().consistency_level,
        "storage.store": "disk" if storage and storage.state else "memory",
        "limits.value_bytes": _common([key_value_of(replica.machine)._limits.value_bytes for replica in replicas]),
    }


def _ports(member: EmbeddedNode) -> dict[str, Any]:
    node = member.node
    clients = next((port for port in node.client_ports if isinstance(port, TcpClientPort)), None)
    peers = node.peer_transport if isinstance(node.peer_transport, TcpPeerTransport) else None
    return {
        "node.listen": clients.address if clients else "",
        "node.peer_listen": peers.address if peers else "",
        "node.advertise": clients and node.groups.peer_info.client_address,
        "node.peer_advertise": peers and node.groups.peer_info.peer_address,
        "node.http": member.http_port.address if member.http_port else "",
        "transport.kind": clients and clients.kind,
        "limits.memory_bytes": node.room.memory.limit_bytes,
        "limits.connections": clients and clients.limits.connections,
        "limits.connections_per_address": clients and clients.limits.connections_per_address,
    }


def _tls(member: EmbeddedNode) -> dict[str, Any]:
    used = getattr(member.node.peer_transport, "credentials", None)
    version = used and used.current().accepting["clients"].minimum_version
    return {
        "node.tls": used.tls.mode if used else "off",
        "node.tls_cert": str(used._cert) if used else "",
        "node.tls_key": used and str(used._key),
        "node.tls_ca": used and str(used._ca),
        "node.tls_client_cert": used and used.tls.client_cert,
        "node.tls_version_min": version and version.name.removeprefix("TLSv").replace("_", "."),
    }


def _raft(member: EmbeddedNode) -> dict[str, Any]:
    groups, found = member.node.groups, {}
    for name in (name for name, setting in SETTINGS.items() if setting.in_file):
        replicas = [groups.home] if name in _DIFFERENT_IN_SHARDS else groups.replicas.values()
        found[f"raft.{name.removesuffix('_ms')}"] = _common([getattr(each.raft.config, name) for each in replicas])
    return found


def _sharding(member: EmbeddedNode) -> dict[str, Any]:
    groups = member.node.groups
    sharding = groups.catalog.sharding if groups.is_sharded else None
    site = sharding and groups._options.site
    return {
        "node.host": site and site.host,
        "node.zone": site and site.zone,
        "replication.replication_factor": sharding and sharding.replication_factor,
        "sharding.strategy": sharding and sharding.strategy,
        "sharding.shard_count": sharding and ("auto" if sharding.auto else groups.catalog.shards_min),
        "sharding.auto_rebalance": sharding and sharding.auto_rebalance,
        "sharding.replace_after": sharding and sharding.replace_after_ms,
        "sharding.split_bytes": sharding and groups.catalog.split_bytes,
        "sharding.adaptive": sharding and sharding.is_adaptive,
        "sharding.busy_requests": sharding and sharding.busy_requests,
    }


def _process() -> dict[str, Any]:
    is_json = any(isinstance(handler.formatter, JsonFormatter) for handler in logging.root.handlers)
    return {
        "node.loop": type(asyncio.get_running_loop()).__module__.partition(".")[0],
        "node.log_level": logging.getLevelName(logging.getLogger("aegis.node").getEffectiveLevel()).lower(),
        "node.log_format": "json" if is_json else "text",
    }


async def _answer(member: EmbeddedNode) -> None:
    try:
        while await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(await settings_in_force(member)), flush=True)
    except Exception:
        traceback.print_exc()
    finally:
        signal.raise_signal(signal.SIGTERM)


def _run() -> int:
    start, tasks = EmbeddedNode.start, []

    async def start_and_answer(member: EmbeddedNode, **arguments: Any) -> Any:
        node = await start(member, **arguments)
        tasks.append(asyncio.create_task(_answer(member)))
        return node

    EmbeddedNode.start = start_and_answer
    assembly.called_within = lambda address: 0.0  # a sole new voter would listen for an earlier cluster for seconds
    return main()


if __name__ == "__main__":
    sys.exit(_run())
