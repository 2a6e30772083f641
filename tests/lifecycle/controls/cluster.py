"""The controls for the invariants of the cluster itself. Each search puts back a fault that the product once had."""

from pathlib import Path
from typing import Any

from aegis_replication._client.admin import members
from aegis_replication._client.admin.backup import BackupClient
from aegis_replication._core.consensus import changes, config, internal, membership
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication._core.consensus.replication import Replication
from aegis_replication._core.replica import administration
from aegis_replication._core.sharding import decisions, overview
from aegis_replication._core.sharding.catalog_voters import VoterChoice
from aegis_replication._server import joining, joining_role
from aegis_replication._server.node import guard, machine_files
from aegis_replication.errors import ChangePending, ChangeRefused, InvalidArgument
from aegis_replication.log import FORMAT_HIGHEST
from aegis_replication.simulation.mutants.mutant import around, instead
from tests.lifecycle import invariants
from tests.lifecycle.controls.control import Control, Search, mutants, off
from tests.lifecycle.nodes import NO_NODE_FAILS
from tests.lifecycle.plan import ENGINES, TIMEOUTS
from tests.lifecycle.workloads.keys import LINEARIZABLE


def _send_before_commit(send_entries: Any, replication: Replication, peer: str, progress: Any, *rest: Any) -> bool:
    progress.awaited_commit = 0
    return send_entries(replication, peer, progress, *rest)


def _is_listed_as_voter(node: str, listed: Any, earlier: Any) -> bool:
    return listed.find(node).role == "voter" and not listed.is_joint


def _read_zeros_as_kind(marker: Path) -> str:
    return marker.read_text("utf-8") if marker.exists() else ""


def _join_as_learner(ask_to_join: Any, node: Any, database: Any, *, is_learner: bool) -> Any:
    return ask_to_join(node, database, is_learner=True)


def _refuse_any_excess(check_size: Any, draft: Any) -> None:
    if len(draft.voters) > changes.VOTERS_MAX:
        raise InvalidArgument(f"{len(draft.voters)} voters exceed the limit")
    check_size(draft)


def _leave_sole_voter_alone(next_step: Any, catalog: Any, listed: Any, node_reports: Any) -> Any:
    """Refuse a second voter, because two expose two hosts."""
    step = next_step(catalog, listed, node_reports)
    staying = [node for node in listed.voters if catalog.nodes[node].wanted != "leaving"]
    return None if len(staying) == 1 and isinstance(step, changes.Promote) else step


def _sharded(founders: int) -> dict[str, Any]:
    flags = {"shards": 2, "strategy": "hash", "replication.replication_factor": 3}
    return {"birth": "found_with_shards", "founders": founders, "shard_flags": flags}


SECOND_LEADER = f"{invariants.ONE_LEADER}|{invariants.EQUAL_ENTRIES}|{LINEARIZABLE}"
OUTAGE = invariants.STEPS_FINISH

CONTROLS = {
    "vote_belongs_to_name": Search(
        mutants("vote_belongs_to_name"),
        birth="embed",
        procedures="join_two replace_disk",
        faults="kill pause",
        violates=SECOND_LEADER,
        seeds_max=20,
        seed=2,
    ),
    "first_entry_gives_a_vote": Search(
        mutants("joiner_passes_for_founder", "first_entries_elect"),
        birth="embed",
        procedures="join_two replace_disk",
        faults="kill pause",
        violates=SECOND_LEADER,
        seeds_max=20,
        seed=0,
    ),
    "shard_elects_by_its_first_entries": Search(
        mutants("known_committed_told_late"),
        birth="found_with_shards",
        procedures="join move",
        faults="kill",
        violates=SECOND_LEADER,
        seeds_max=80,
        seed=27,
    ),
    "announced_address_is_forgotten": Search(
        [instead(ReplicaState, "remember_address", lambda state, node, peer_info: None)],
        birth="embed",
        procedures="replace",
        faults="drop_connections",
        violates=f"{OUTAGE}|{NO_NODE_FAILS}.*got no connection",
        seeds_max=20,
        seed=0,
    ),
    "late_founder_has_no_address": Search(
        [instead(membership, "add_listed_addresses", lambda configuration, listed: configuration)],
        birth="found_and_lose_third",
        script="set_leases",
        faults="pause",
        violates=OUTAGE,
        seeds_max=40,
        seed=8,
    ),
    "replace_returns_before_its_commit": Search(
        [
            instead(members, "_is_committed_voter", _is_listed_as_voter),
            instead(administration, "_is_in_joint_change", lambda raft: raft.configuration.is_joint),
        ],
        birth="embed",
        procedures="replace",
        faults="kill",
        violates=invariants.CHANGE_COMMITTED,
        seeds_max=40,
        seed=4,
    ),
    "join_trusts_an_uncommitted_entry": Search(
        [around(Replication, "_send_entries", _send_before_commit)],
        birth="found",
        procedures="join remove",
        faults="partition",
        violates=OUTAGE,
        seeds_max=80,
        seed=4,
    ),
    "catalog_ignores_hosts": Search(
        [
            instead(joining_role, "is_vote_needed", lambda site, voters: False),
            instead(VoterChoice, "next_step", lambda *_: None),
            instead(overview, "describe_exposure", lambda *_: ()),
        ],
        birth="found_with_shards",
        procedures="join lose_host",
        faults="drop_connections",
        violates=f"{OUTAGE}.*the catalog wouldn't survive",
        seeds_max=20,
        seed=0,
        sites=[(host, "") for host in "abc"],
    ),
    "recorded_kind_is_not_flushed": Search(
        [
            instead(machine_files, "sync_descriptor", lambda descriptor: None),
            instead(machine_files, "read_kind", _read_zeros_as_kind),
        ],
        birth="found",
        procedures="join_two",
        faults="cut_power",
        violates=NO_NODE_FAILS,
        seeds_max=20,
        seed=3,
        state_machine=ENGINES[0],
    ),
    "reply_before_commit": Control(
        mutants("reply_before_commit"), invariants.EQUAL_ENTRIES, "keys", "ride_out_partition " * 12, founders=3
    ),
    "joiner_stays_a_learner": Control(
        [around(joining, "_ask_to_join", _join_as_learner)], invariants.ROLES_KEPT, "keys", "join_two"
    ),
    "large_catalog_refuses_every_change": Control(
        [
            around(changes._ConfigurationDraft, "check_size", _refuse_any_excess),
            instead(internal, "CHANGE_REFUSALS", (ChangePending, ChangeRefused)),
        ],
        f"{NO_NODE_FAILS}.*exceed the limit",
        "keys",
        "lose_node",
        **_sharded(27),
    ),
    "catalog_keeps_a_sole_voter": Control(
        [around(decisions, "next_replacement_step", _leave_sole_voter_alone)],
        invariants.CATALOG_KEEPS_VOTERS,
        "keys",
        "decommission_voters",
        **_sharded(5),
    ),
    "format_highest_is_ignored": Control(
        [off(config, "_checked_format", FORMAT_HIGHEST)],
        invariants.FORMAT_HELD,
        "keys",
        "join",
        raft=TIMEOUTS | {"format_highest": FORMAT_HIGHEST - 1},
    ),
    "stranger_is_admitted": Control(
        [off(guard.Guard, "identify", guard._ANONYMOUS_RIGHTS)], invariants.USERS_IN_FORCE, "keys", "add_users"
    ),
    "backup_is_not_written": Control([off(BackupClient, "backup")], invariants.NOTHING_RAISES, "keys", "restore"),
}
