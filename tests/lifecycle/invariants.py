"""The invariants of the cluster itself. Each workload has further ones."""

from collections.abc import Collection
from typing import Any

from aegis_replication._base.ids import DATA_GROUP, FIRST_SHARD
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.protocol.management import ShardOverview
from tests.lifecycle.processes import CURRENT, Process
from tests.lifecycle.record import Invariant, Record

ONE_LEADER = Invariant("one leader a term")
EQUAL_ENTRIES = Invariant("committed entries are equal")
NOTHING_RAISES = Invariant("nothing raises")
STEPS_FINISH = Invariant("each step finishes")
ROLES_KEPT = Invariant("members keep their roles")
FORMAT_HELD = Invariant("format_highest holds the format back")
CHANGE_COMMITTED = Invariant("a finished change is committed")
CATALOG_KEEPS_VOTERS = Invariant("the catalog replaces voters that leave")
USERS_IN_FORCE = Invariant("users stay in force")


class RaftInvariants:
    """Checks the output of every replica. Creating it patches `Raft` for good."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self._views: dict[tuple[Process, int], tuple[int, bool]] = {}
        self.forget()
        take_output = Raft.take_output
        Raft.take_output = lambda raft: self._check(raft, take_output(raft))

    def forget(self) -> None:
        """Begin anew for a restored or recovered cluster. All nodes of the earlier one must be gone."""
        self._leaders: dict[tuple[int, int], str] = {}
        # The manual says that a node which joins by its list of peers can keep a first entry of its own.
        self.may_first_entries_differ = False
        self.committed_members = Configuration()  # of the only group, as far as its leaders know
        self._committed = 0
        self._entries: dict[tuple[int, int], tuple[Any, ...]] = {}

    def _check(self, raft: Raft, output: Any) -> Any:
        process = CURRENT.get()
        if process.is_dead or process.is_stray:
            return output
        if raft.is_leader:
            own = f"{raft.node} on {process.disks[0].path}"
            if (first := self._leaders.setdefault((raft.group, raft.term), own)) != own:
                self._record.violate(ONE_LEADER, f"{first} and {own} lead group {raft.group} in term {raft.term}")
            if raft.group == DATA_GROUP and raft.log.committed > self._committed:
                self._committed = raft.log.committed
                self.committed_members = raft.configurations.before(self._committed + 1)
        for entry in output.committed:
            content = entry.term, entry.kind, bytes(entry.payload)
            is_excused = entry.index == 1 and raft.group < FIRST_SHARD and self.may_first_entries_differ
            if self._entries.setdefault((raft.group, entry.index), content) != content and not is_excused:
                self._record.violate(EQUAL_ENTRIES, f"entry {entry.index} of group {raft.group} differs on {raft.node}")
        view = raft.configuration_index, raft.is_leader
        if self._views.setdefault((process, raft.group), view) != view:
            self._views[process, raft.group] = view
            process.tell("change")
        return output


def survivable_losses(overview: ShardOverview) -> dict[str, set[str]]:
    """Return the nodes of each host and zone without which every shard keeps its majority."""
    domains: dict[str, set[str]] = {}
    for row in overview.nodes:
        domains.setdefault(f"host {row.host}", set()).add(row.node)
        domains.setdefault(f"zone {row.zone}", set()).add(row.node)
    return {
        name: nodes for name, nodes in domains.items() if all(_survives(row.voters, nodes) for row in overview.shards)
    }


def unreported_exposures(overview: ShardOverview, catalog_voters: Collection[str]) -> list[str]:
    """Return the hosts and zones whose loss only the catalog wouldn't survive, and of which no note warns."""
    notes = " ".join(overview.notes)
    losses = survivable_losses(overview).items()
    return [name for name, nodes in losses if not _survives(catalog_voters, nodes) and name not in notes]


def _survives(voters: Collection[str], lost: set[str]) -> bool:
    return 2 * len({*voters} - lost) > len(voters)
