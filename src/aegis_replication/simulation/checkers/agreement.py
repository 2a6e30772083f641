"""Checks Raft's safety properties: one leader and vote per term, matching logs, one committed prefix (Figure 3)."""

from collections import defaultdict
from zlib import crc32

from aegis_replication._base.ids import GroupId, LogIndex, NodeId, Term
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.consensus.messages import (
    Blocked,
    ComparisonMessage,
    EntryFound,
    Message,
    RepairMessage,
    RequestVote,
    SnapshotPending,
    StateApplied,
    VoteReply,
)
from aegis_replication._core.consensus.quorum import is_supported
from aegis_replication._core.replica.effects import RoleChanged
from aegis_replication._core.replica.lending import is_about_lending
from aegis_replication._core.replica.replica import Replica
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import NOTHING, Entry, EntryId, LogWrite
from aegis_replication.simulation.checkers.durability import DurabilityChecker

# Built once, because that takes longer than the check of a message.
_VOTING = RequestVote | VoteReply
_WITHOUT_CURRENT_TERM = RepairMessage | ComparisonMessage | Blocked | SnapshotPending | StateApplied


class ObservedState:
    """The last observed term and indexes of one process. They are reset when the node restarts."""

    def __init__(self) -> None:
        self.term: Term = 0
        self.committed: LogIndex = 0
        self.applied: LogIndex = 0
        # In force at the end of the last turn.
        self.configuration = Configuration()


class AgreementChecker:
    """Watches all replicas of one group from outside."""

    def __init__(self, group: GroupId, durability: DurabilityChecker) -> None:
        self.group = group
        self.durability = durability
        # Who led each term; the first one observed.
        self.leaders: dict[Term, NodeId] = {}
        self.elections = 0
        # For whom each node voted in each term, itself included, as told to others.
        self.votes: dict[tuple[NodeId, Term], NodeId] = {}
        # The highest term that each node has sent in a message, across restarts.
        self.highest_sent_terms: dict[NodeId, Term] = {}
        # Every entry ever written anywhere: its checksum and the term of the one before it (Log Matching, §5.3).
        self.entries: dict[EntryId, tuple[int, Term]] = {}
        # The committed prefix, as id and checksum; position 0 is entry 1. Only grows.
        self.committed: list[tuple[EntryId, int]] = []
        self.seen: dict[NodeId, ObservedState] = defaultdict(ObservedState)

    def _broken(self, invariant: str, detail: str) -> InvariantBroken:
        return InvariantBroken(invariant, f"group {self.group}: {detail}")

    def rewound_to(self, index: LogIndex) -> AgreementChecker:
        """Return a checker for a group of new nodes that starts after committed entry `index`."""
        checker = AgreementChecker(self.group, self.durability)
        checker.elections = self.elections
        checker.committed = self.committed[:index]
        checker.entries = {entry: fact for entry, fact in self.entries.items() if entry.index <= index}
        return checker

    # --- what a node says ---

    def on_sent(self, node: NodeId, target: NodeId, message: Message) -> None:
        """Check that a node votes once per term and its term never decreases, even across restarts (§5.1, §5.2)."""
        pre = isinstance(message, _VOTING) and message.pre
        if isinstance(message, EntryFound):
            self.on_entry_found(node, message.entry)
        elif not pre and not isinstance(message, _WITHOUT_CURRENT_TERM) and not is_about_lending(message):
            spoken = self.highest_sent_terms.get(node, 0)
            if message.term < spoken:
                raise self._broken(
                    "terms only rise", f"{node} tells {target} of term {message.term} after term {spoken}"
                )
            self.highest_sent_terms[node] = message.term
        if isinstance(message, RequestVote) and not pre:
            self._check_single_vote(node, message.term, node)
        elif isinstance(message, VoteReply) and message.granted and not pre:
            self._check_single_vote(node, message.term, target)

    def _check_single_vote(self, node: NodeId, term: Term, candidate: NodeId) -> None:
        earlier = self.votes.setdefault((node, term), candidate)
        if earlier != candidate:
            raise self._broken(
                "one vote a term", f"{node} votes for {candidate} in term {term} after a vote for {earlier}"
            )

    def on_role_change(self, node: NodeId, change: RoleChanged, replica: Replica) -> None:
        """Check that a term has one leader, with all committed entries (Election Safety, Leader Completeness)."""
        # A candidate or leader that needs repair couldn't replicate its corrupt data (FAST'18). One that has
        # found damage later in this turn is a follower again.
        if change.role in ("candidate", "leader") and replica.raft.repair.is_needed and replica.raft.role != "follower":
            raise self._broken("a damaged disk doesn't lead", f"{node} is {change.role} of term {change.term}")
        if change.role != "leader":
            return
        first = self.leaders.setdefault(change.term, node)
        if first != node:
            raise self._broken("one leader a term", f"{node} leads term {change.term}, {first} led it before")
        self.elections += 1
        # A node that stood still after it was elected is seen late: later leaders may have committed since.
        earlier = (each for each, _ in reversed(self.committed) if each.term < change.term)
        last = next(earlier, NOTHING)
        if last == NOTHING:
            return
        held = replica.raft.log.term_at(last.index)
        if held != last.term and replica.raft.log.base.index < last.index:
            raise self._broken(
                "leader completeness",
                f"{node} leads term {change.term} without committed {last.term}:{last.index} (there: term {held})",
            )

    # --- what a node holds ---

    def on_write(self, node: NodeId, write: LogWrite, replica: Replica) -> None:
        """Check that entries with the same id are equal and have the same predecessor (Log Matching)."""
        for entry in (*write.repairs, *write.entries):
            self._check_log_matching(node, entry, replica)

    def on_entry_found(self, node: NodeId, entry: Entry) -> None:
        """Check that an entry read from disk or sent for a repair equals the original with that id."""
        known, _ = self.entries.get(entry.id, (None, 0))
        if known is not None and known != crc32(entry.frame):
            raise self._broken(
                "nothing damaged is believed",
                f"{node} holds entry {entry.term}:{entry.index} with checksum {crc32(entry.frame):08x}, it was made "
                f"with {known:08x}",
            )

    def _check_log_matching(self, node: NodeId, entry: Entry, replica: Replica) -> None:
        log = replica.raft.log
        previous = log.term_at(entry.index - 1)
        if previous is None or log.term_at(entry.index) != entry.term:
            return  # cut or compacted again within the same turn
        fact = (crc32(entry.frame), previous)
        known = self.entries.setdefault(entry.id, fact)
        if known != fact:
            raise self._broken(
                "log matching",
                f"{node} holds entry {entry.term}:{entry.index} with checksum {fact[0]:08x} after term {fact[1]}; "
                f"elsewhere it has {known[0]:08x} after term {known[1]}",
            )

    def on_turn(self, node: NodeId, replica: Replica) -> None:
        """Check that term and indexes never decrease, and committed entries agree and are durable on a majority."""
        raft, log, seen = replica.raft, replica.raft.log, self.seen[node]
        if raft.term < seen.term or log.committed < seen.committed or replica.applied < seen.applied:
            raise self._broken(
                "marks only rise",
                f"{node} is at term {raft.term}, committed {log.committed}, applied {replica.applied}; it was at "
                f"{seen.term}, {seen.committed}, {seen.applied}",
            )
        if log.committed > seen.committed:
            is_counted = log.committed > len(self.committed)  # newly committed, not known from a lost snapshot
            if raft.is_leader and is_counted and log.term_at(log.committed) != raft.term:
                raise self._broken(
                    "own term committed first",
                    f"{node} leads term {raft.term} and commits entry {log.committed} of term "
                    f"{log.term_at(log.committed)} by counting",
                )
            self._on_committed(node, replica, seen.committed + 1)
        if replica.applied > log.committed:
            raise self._broken(
                "applied is committed", f"{node} applied {replica.applied}, committed is {log.committed}"
            )
        if replica.applied > seen.applied and seen.term:  # skip the initial position of a durable machine
            durable = self.durability.model_of(node, self.group).applicable_index
            if replica.applied > durable:
                raise self._broken("applied is durable", f"{node} applied {replica.applied}, its disk holds {durable}")
        seen.term, seen.committed, seen.applied = raft.term, log.committed, replica.applied
        seen.configuration = raft.configuration

    def _on_committed(self, node: NodeId, replica: Replica, first: LogIndex) -> None:
        log, committed = replica.raft.log, self.committed
        is_first = len(committed) < log.committed
        for index in range(max(first, log.first), log.committed + 1):
            entry = log.get(index)
            is_whole = log.has_whole(entry.id)  # otherwise the node knows that its copy is corrupt
            fact = (entry.id, crc32(entry.frame) if is_whole else self.entries[entry.id][0])
            if index <= len(committed):
                if committed[index - 1] != fact:
                    raise self._broken(
                        "committed prefix equal",
                        f"{node} committed {entry.term}:{index} ({fact[1]:08x}), elsewhere entry {index} is "
                        f"{committed[index - 1][0].term}:{index} ({committed[index - 1][1]:08x})",
                    )
                continue
            if index > len(committed) + 1:
                raise self._broken(
                    "committed prefix equal", f"{node} committed {index}, nobody committed {len(committed) + 1}"
                )
            committed.append(fact)
        if first < log.first:
            self._check_log_base(node, log.base)
        if replica.raft.is_leader or is_first:
            self._check_quorum(node, replica, log.committed)

    def _check_log_base(self, node: NodeId, base: EntryId) -> None:
        if base.index > len(self.committed):
            raise self._broken(
                "committed prefix equal", f"{node} starts at {base}, only {len(self.committed)} are committed"
            )
        if base.index and self.committed[base.index - 1][0] != base:
            raise self._broken(
                "committed prefix equal",
                f"{node} starts after {base}, entry {base.index} is {self.committed[base.index - 1][0]}",
            )

    def _check_quorum(self, node: NodeId, replica: Replica, index: LogIndex) -> None:
        """Check that entry `index` is durable on a quorum of the configuration before or after this turn."""
        entry, _ = self.committed[index - 1]
        holders = self.durability.holders(self.group, entry)
        now, before = replica.raft.configuration, self.seen[node].configuration
        if not any(is_supported(each.voters, each.outgoing, holders) for each in (now, before) if each.voters):
            on_disks = ", ".join(holders) or "nobody"
            raise self._broken(
                "committed is durable on a majority",
                f"{node} takes entry {entry.term}:{entry.index} as committed; it is on the disks of {on_disks}, the "
                f"voters are {', '.join(now.voters)}{' and ' * now.is_joint}{', '.join(now.outgoing)}",
            )

    def forget(self, node: NodeId) -> None:
        """Forget the term and votes of `node`, whose disk is lost."""
        self.highest_sent_terms.pop(node, None)
        self.votes = {key: candidate for key, candidate in self.votes.items() if key[0] != node}

    def saved_term_and_votes(self, node: NodeId) -> tuple[Term | None, dict[tuple[NodeId, Term], NodeId]]:
        """Return the term and votes of `node`, for a later call of `restore_term_and_votes`."""
        return self.highest_sent_terms.get(node), {
            key: candidate for key, candidate in self.votes.items() if key[0] == node
        }

    def restore_term_and_votes(self, node: NodeId, said: tuple[Term | None, dict[tuple[NodeId, Term], NodeId]]) -> None:
        """Restore the term and votes from `saved_term_and_votes`, because the node's disk is back."""
        spoken, votes = said
        if spoken is not None:
            self.highest_sent_terms[node] = spoken
        self.votes.update(votes)

    def on_restarted(self, node: NodeId) -> None:
        """Reset the volatile commit and applied indexes of `node`. Its term stays in `highest_sent_terms`."""
        self.seen[node] = ObservedState()
