"""Leadership confirmation: heartbeat rounds, the reads that wait for them, and the lease (thesis §6.4).

In a round, the leader asks its followers to confirm that it still leads. Every append carries the round's number, and
every reply carries the highest round that the follower has seen.

Replies from a majority confirm a round. The first round after a heartbeat goes to all followers, and later ones only to
those that replied first. If one of these fails, the next heartbeat carries the round to the others.
"""

from collections.abc import Mapping

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus.leader_lease import NEVER, LeaderLease
from aegis_replication._core.consensus.messages import ReadIndexReply
from aegis_replication._core.consensus.progress import Progress
from aegis_replication._core.consensus.quorum import jointly_committed
from aegis_replication._core.consensus.reads import FollowerRead, ReadQueue
from aegis_replication._core.consensus.replica_state import ReplicaState


class HeartbeatRounds:
    """The rounds, waiting reads and lease of one leader in one term."""

    def __init__(self, state: ReplicaState, first_own: LogIndex, matches: Mapping[NodeId, LogIndex]) -> None:
        self._state = state
        # Index of this term's first entry, the no-op. Until it is committed nobody knows what a read would have to wait
        # for (§8).
        self.first_own = first_own
        # Highest index known durable on each member, as Replication keeps it.
        self._matches = matches
        # The last round begun. Only rises; unique together with the term.
        self.round = 0
        # Highest round that each member has answered, this node included.
        self.rounds: dict[NodeId, int] = {}
        # The members whose answers confirmed the first round since the last heartbeat; None: rounds go to all.
        self.responders: set[NodeId] | None = None
        self.reads = ReadQueue()
        self.lease = LeaderLease()

    def update_members(self, progress: Mapping[NodeId, Progress]) -> None:
        """Count replies only from this node and from the members in `progress`."""
        self.rounds = {peer: each.round for peer, each in progress.items()}
        self.rounds[self._state.node] = self.round
        self.responders = None

    def begin_round(self) -> None:
        """Begin a round, which the next append to each follower carries. This node confirms it immediately."""
        self.round += 1
        self.rounds[self._state.node] = self.round

    def begin_round_if_needed(self) -> bool:
        """Begin a round if reads are waiting or a lease is configured, and return whether one has begun."""
        state = self._state
        lease_ms = state.configurations.current.lease_ms
        if state.log.committed < self.first_own or not (lease_ms or self.reads.waiting):
            return False
        if self.reads.has_questions:  # the round also brings the asking follower the commit index that it waits for
            self.responders = None
        self.begin_round()
        self.reads.start(self.round, state.log.committed, state.now_ms)
        if lease_ms:
            self.lease.on_sent(self.round, state.now_ms)
        return True

    def confirm_reads(self) -> None:
        """Release the reads whose round a majority has answered, and renew the lease with it."""
        state = self._state
        configuration = state.configurations.current
        answered = jointly_committed(configuration.voters, configuration.outgoing, self.rounds)
        if self.responders is None and answered == self.round:
            self.responders = {node for node, round_ in self.rounds.items() if round_ == answered}
        for ticket, index in self.reads.confirm(answered):
            if isinstance(ticket, FollowerRead):
                state.reply(ticket.follower, ReadIndexReply(state.term, ticket.number, index))
            else:
                state.output.reads.append((ticket, index))
        state.freshness.add_proof(*self.reads.freshness_proof)
        if configuration.lease_ms:
            # Only voters count whose disk holds the configuration that says so: any other forgets it when it restarts.
            since = state.configurations.index
            knowing = {node: round_ for node, round_ in self.rounds.items() if self._matches[node] >= since}
            self.lease.on_answered(jointly_committed(configuration.voters, configuration.outgoing, knowing))

    def read(self, ticket: int, *, by_lease: bool = True) -> None:
        """Serve a read under the lease (§6.4.1). Without a lease, queue it for the next round (§6.4)."""
        state = self._state
        until_ms = self.lease_until_ms if by_lease else NEVER
        if state.now_ms < until_ms:
            state.output.leased_reads.append((ticket, state.log.committed, until_ms))
        else:
            self.reads.add(ticket)

    @property
    def lease_until_ms(self) -> float:
        """The local time until which no other node can lead; in the past if there is no lease."""
        state = self._state
        if state.log.committed < self.first_own:
            return NEVER
        return self.lease.until_ms(state.configurations.current.lease_ms)
