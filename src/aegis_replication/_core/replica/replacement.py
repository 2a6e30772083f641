"""Takes a replica's state out of service, and replaces it, if it differs from the others or fails a replay.

A replica that a comparison has named keeps a verdict in its log until it agrees again. It keeps a copy of its state,
because a majority can be wrong too. It refuses clients and transfers of the leadership, but stands in elections, so
that a false alarm prevents no failover. Only an outvoted one fetches another state, as if its own were damaged.

A replica that can't reproduce a recording has committed nothing of it. It fetches the state of a member that could.
"""

from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.divergence import Diverged
from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus import internal
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.replica.commands import Commands
from aegis_replication._core.replica.comparison import Finding
from aegis_replication._core.replica.effects import Effects, KeepState
from aegis_replication._core.replica.events import StateKept
from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication.errors import ChangePending, ChangeRefused
from aegis_replication.log import EntryId, Kind
from aegis_replication.log.stored import Verdict

_WITHDRAWN: Final = (
    "no member can reproduce entry {}, and none has ever applied it: skipping its commands, which their clients retry"
)
_RELAYED: Final = "{} may be able to reproduce entry {}, but lacks it: standing for election, to pass it on"


class Replacement:
    """The verdict on one replica's state, and the steps that follow from it."""

    def __init__(self, raft: Raft, commands: Commands, flow: SnapshotFlow) -> None:
        self._raft, self._commands, self._flow, self._status = raft, commands, flow, commands.status
        self._threaded = commands.parts.threaded
        self.verdict: Verdict | None = None
        self.has_diverged = False  # whether a replay has failed since the start
        self.keep_error = ""  # why the last copy couldn't be kept. The next comparison causes another attempt
        self._is_keeping = self._may_keep = False
        self._obeyed = 0  # the last order of an operator
        self._has_offered_lead = False
        self._withdrawn: LogIndex = 0
        # The entry that this replica has failed at, and the members to which it passes that on.
        self.relayed: tuple[LogIndex, list[NodeId]] | None = None
        # Those among them that would need a snapshot for it, which flawed files can't give.
        self.beyond_log: set[NodeId] = set()
        flow.on_installed = self._on_installed
        self._adopt(internal.verdict(raft))

    @property
    def is_fenced(self) -> bool:
        """Whether the replica must answer no client. A leader answers unless it is outvoted."""
        return self.verdict is not None and (self.verdict.is_outvoted or not self._raft.is_leader)

    def _adopt(self, verdict: Verdict | None) -> None:
        """Act on `verdict` from now on, and have it stored."""
        before, self.verdict, self._may_keep = self.verdict, verdict, True
        internal.store_verdict(self._raft, verdict)
        may_lead = self._status.is_usable and not self._status.is_wrong_machine
        if verdict is None and before is not None and before.is_outvoted and may_lead:
            self._raft.resume_candidacy()
        if self._threaded is not None and self._threaded.checkpoints is not None:
            self._threaded.checkpoints.keep_replaced(verdict is not None and not verdict.is_replaced)

    # --- a state that differs ---

    def on_finding(self, finding: Finding | None) -> None:
        """Take what the comparisons say of this replica. None means that it agrees with the others."""
        if finding is None:
            if self.verdict is not None and not self._status.is_state_lost:
                self._adopt(None)
            return
        verdict = self.verdict or Verdict(finding.index, finding.part)
        is_ordered = finding.order not in (0, self._obeyed)
        self._obeyed = finding.order or self._obeyed
        # If a fresh copy is outvoted too, another would cure nothing.
        if (is_ordered or (finding.is_outvoted and not verdict.is_replaced)) and not verdict.is_outvoted:
            verdict, self._has_offered_lead = Verdict(finding.index, finding.part, is_outvoted=True), False
        if verdict != self.verdict:
            self._adopt(verdict)
        self._may_keep = True
        if finding.is_outvoted and self._raft.is_leader:
            self._offer_lead()

    def _offer_lead(self) -> None:
        """Begin a transfer, which gives the successor the whole log, and spares the clients an election timeout."""
        self._has_offered_lead = True
        with suppress(ChangePending, ChangeRefused):
            self._raft.transfer()

    def advance(self, effects: Effects) -> bool:
        """Take the next step. Return True if the replica has given up its state, so that no caller may wait for it."""
        raft, verdict, status = self._raft, self.verdict, self._status
        if self.relayed is not None and self._is_relayed(*self.relayed):
            self.relayed = None
            internal.limit_applying(raft, None)
        if (error := self._commands.divergence) is not None and not status.is_state_lost and not status.restoring:
            self._fetch_after(error)
            return True
        if verdict is None or not status.is_usable:
            return False
        if raft.configuration.members == {raft.node}:  # its state is the only one
            self._adopt(None)
            return False
        if verdict.is_outvoted:
            if raft.is_leader and not self._has_offered_lead:
                self._offer_lead()
            if raft.leadership_transfer is not None:
                return False
            raft.wait_for_state()
        if not (verdict.is_kept or self._threaded):
            self._keep(effects)
        elif verdict.is_outvoted and status.shows_whole_entries and not self._flow.snapshots.is_saving:
            why = f"its state was outvoted at entry {verdict.index}"
            self._flow.discard_state(why, self._commands.applied)
            return True
        return False

    def _keep(self, effects: Effects) -> None:
        """Have the host write the state to a file. An engine's directory is set aside instead, when it is replaced."""
        if self._may_keep and not self._is_keeping and (meta := self._flow.plan_freeze()) is not None:
            self._is_keeping, self._may_keep = True, False
            effects.snapshot_requests.append(KeepState(self._raft.group, meta, self._commands.parts.machine.freeze()))

    def on_kept(self, event: StateKept) -> None:
        """Record that the copy is durable, or why it isn't. Without a copy, the state isn't replaced."""
        self._is_keeping, self.keep_error = False, event.error
        if self.verdict is not None and not event.error:
            self._adopt(replace(self.verdict, is_kept=True))

    def _on_installed(self) -> None:
        """Record that another member's snapshot has replaced the state."""
        self._commands.divergence, self.beyond_log = None, set()
        if self.verdict is not None and self.verdict.is_outvoted:
            self._adopt(Verdict(self.verdict.index, self.verdict.part, is_kept=True, is_replaced=True))
        else:
            self._adopt(self.verdict)

    # --- a replay that fails ---

    def _fetch_after(self, error: Diverged) -> None:
        """Ask for a state that includes the entry. The files are kept, since the leader may be the wrong one."""
        assert self._threaded is not None, "only an engine replays recordings"
        if self._threaded.checkpoints is not None:
            self._threaded.checkpoints.keep_replaced(True)
        self.has_diverged = True
        self._flow.discard_state(f"it can't reproduce entry {error.index}", error.index)

    def has_never_applied(self, entry: EntryId) -> bool:
        """Return whether this replica has failed at `entry` or before, and is sure that it has never applied that.

        Later commands would prove that their leader has applied it, and a later configuration may have removed a member
        that has.
        """
        error, log = self._commands.divergence, self._raft.log
        if error is None or not self._withdrawn != error.index <= entry.index or not self._status.is_state_lost:
            return False
        assert self._threaded is not None, "only an engine replays recordings"
        if log.term_at(entry.index) != entry.term:
            return True
        is_last = all(each.kind == Kind.NO_OP for each in log.slice(entry.index + 1, log.last_index + 1))
        return is_last and entry.index > self._threaded.doubtful_index

    def relay(self, index: LogIndex, members: list[NodeId]) -> None:
        """Give entry `index` to the members that lack it. They can't be elected, and only a leader sends entries.

        So this replica returns to its state before that entry, stands for election, and applies nothing meanwhile.
        """
        self.relayed, self._commands.divergence = (index, members), None
        internal.limit_applying(self._raft, self._commands.applied)
        self._flow.reopen(_RELAYED.format(", ".join(members), index))

    def _is_relayed(self, index: LogIndex, members: list[NodeId]) -> bool:
        """Return whether another node leads, or no connected one of `members` can still get entry `index`."""
        raft, followers = self._raft, internal.followers(self._raft)
        if raft.leader not in (None, raft.node):
            return True
        if self._threaded is not None and self._threaded.health.flaw:
            self.beyond_log |= {node for node in members if node in followers and followers[node].needs_snapshot}
        waiting = ({*members} & raft.peer_infos.keys() & raft.configurations.members) - self.beyond_log
        return all(raft.is_leader and internal.match_index(raft, node) >= index for node in waiting)

    def withdraw(self, index: LogIndex) -> None:
        """Skip the recordings of an entry that no member has ever applied, so that no caller has had their results."""
        assert self._threaded is not None, "only an engine replays recordings"
        self._withdrawn = self._threaded.withdrawn_index = index
        self._commands.divergence = None
        self._flow.reopen(_WITHDRAWN.format(index))
        self._flow.snapshots.discard_for_good(index)  # or a new member with the old build would apply it
        self._adopt(self.verdict)
