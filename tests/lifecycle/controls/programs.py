"""The controls for the invariants of every client, and for those of single keys."""

from typing import Any

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.address_book import ClusterIdentity
from aegis_replication._client.rpc.leadership import Leadership
from aegis_replication.simulation.mutants.mutant import around
from tests.lifecycle.clients.programs import DISCOVERS, KEEPS_WORKING, REFUSES
from tests.lifecycle.controls.control import Control, off
from tests.lifecycle.processes import CURRENT
from tests.lifecycle.workloads.keys import LINEARIZABLE


def _ignore_cluster_id(check: Any, identity: ClusterIdentity, address: str, hello: Any, id: int) -> Any:
    return check(identity, address, hello, 0)


def _mix_in_address(check: Any, identity: ClusterIdentity, address: str, hello: Any, id: int) -> Any:
    """Let a program take each further node for another cluster."""
    process = CURRENT.get()
    return check(identity, address, hello, id + int(address[-4:]) if id and process and not process.disks else id)


def _write_once(put: Any, db: Client, key: str, value: bytes, **options: Any) -> Any:
    """Acknowledge a client's later writes of a key without sending them."""
    written = vars(db).setdefault("written", set())
    is_repeated = key in written
    written.add(key)
    return db.get(key) if is_repeated else put(db, key, value, **options)


CONTROLS = {
    "later_write_is_dropped": Control([around(Client, "put", _write_once)], LINEARIZABLE, "keys", "wait wait wait"),
    "addresses_are_not_refreshed": Control(
        [off(Leadership, "_refresh_addresses_if_due")], DISCOVERS, "queues", "wait join wait wait wait"
    ),
    "client_takes_any_cluster": Control(
        [around(ClusterIdentity, "check", _ignore_cluster_id)], REFUSES, "queues", "wait cut_log wait"
    ),
    "cluster_id_is_misread": Control(
        [around(ClusterIdentity, "check", _mix_in_address)],
        KEEPS_WORKING,
        "queues",
        "wait join wait remove transfer_leader restart_all",
        founders=3,
    ),
}
