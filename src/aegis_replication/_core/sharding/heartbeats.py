"""Coalesced heartbeats: one message between two nodes carries the heartbeats and read rounds of all their shards.

An item means exactly the empty append or the reply that it stands for, so Raft's arguments hold unchanged. Most of the
saving is that a quiescent replica takes no turn for it (see `PlacedReplica.skip_turn`).
"""

from collections.abc import Callable, Collection, Mapping

from aegis_replication._base.ids import CATALOG_GROUP, GroupId, NodeId
from aegis_replication._core.consensus.follower import Follower
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReplies,
    Heartbeats,
)
from aegis_replication._core.consensus.peer_info import COALESCES_HEARTBEATS, PeerInfo
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.placed import PlacedReplica


class CoalescedHeartbeats:
    """Sends and answers the coalesced heartbeats of one node.

    `wake` schedules a replica for `collect`, and `is_other_directory` says whether a replica must ignore a peer. The
    clocks are those of `home`, which is told the time in every turn.
    """

    def __init__(
        self,
        home: Replica,
        replicas: Mapping[GroupId, Replica],
        wake: Callable[[GroupId], object],
        is_other_directory: Callable[[NodeId, Replica], bool],
    ) -> None:
        self._home, self._replicas, self._wake, self._is_other_directory = home, replicas, wake, is_other_directory
        self._peers: set[NodeId] = set()  # the connected ones that know the messages
        self.unsent: dict[NodeId, list[Heartbeat]] = {}
        # The leaders that have taken reads since the last `begin_rounds`, without being woken.
        self.reading: dict[GroupId, PlacedReplica] = {}
        # For each set of voters, the shard that has last asked them all. The others adopt its choice of responders.
        self._choosers: dict[tuple[NodeId, ...], GroupId] = {}

    # --- peers ---

    def on_connected(self, peer: NodeId, peer_info: PeerInfo) -> None:
        """Record whether a peer knows coalesced heartbeats."""
        if peer_info.is_sharded and peer_info.features & COALESCES_HEARTBEATS:
            self._peers.add(peer)
        else:
            self.on_disconnected(peer)

    def on_disconnected(self, peer: NodeId) -> None:
        """Coalesce nothing for a peer, because an older program may connect next."""
        self._peers.discard(peer)
        self.unsent.pop(peer, None)
        self._choosers.clear()

    # --- leaders ask ---

    def send_without_turn(self, replica: PlacedReplica) -> bool:
        """Queue the due heartbeat of a quiescent leader, and return True.

        Return False if the replica needs a turn. It may then be quiescent at the next heartbeat.
        """
        leader, home = replica.raft.current_role, self._home
        if type(leader) is not Leader or home.now_ms < leader.deadline_ms or not leader.replication.progress:
            return False
        followers = leader.replication.progress
        if followers.keys() <= self._peers and replica.skip_turn(home.now_ms, home.wall_ms) and leader.skip_deadline():
            self._queue(leader, followers)
            return True
        replica.quiesce(home.now_ms)
        return False

    def begin_rounds(self) -> None:
        """Begin a round for each leader in `reading`, or wake it if that needs a turn."""
        reading, self.reading, home = self.reading, {}, self._home
        for group, replica in reading.items():
            leader = replica.raft.current_role
            if (
                type(leader) is Leader
                and leader.replication.progress.keys() <= self._peers
                and replica.begin_read_round(leader, home.now_ms)
            ):
                self._queue(leader, leader.heartbeat_rounds.responders or self._choose_responders(leader))
            else:
                self._wake(group)

    def _choose_responders(self, leader: Leader) -> Collection[NodeId]:
        """Return whom to ask in a shard's first round after a heartbeat. Shards that agree share their messages."""
        voters = leader.state.configurations.current.voters
        chooser = self._replicas.get(self._choosers[voters]) if voters in self._choosers else None
        if chooser and type(role := chooser.raft.current_role) is Leader and (adopted := leader.adopt_responders(role)):
            return adopted
        self._choosers[voters] = leader.state.group
        return voters

    def _queue(self, leader: Leader, peers: Collection[NodeId]) -> None:
        """Queue a heartbeat of `leader` for each of its followers in `peers`."""
        for peer in leader.replication.progress:
            if peer in peers:
                self.unsent.setdefault(peer, []).append(leader.heartbeat_for(peer))

    def send(self, effects: Effects) -> None:
        """Send each peer one message with the queued heartbeats, and with those that shards have sent in their turns.

        It goes first, as a heartbeat may overtake any message, but must precede a TimeoutNow.
        """
        unsent, self.unsent, messages, effects.messages = self.unsent, {}, effects.messages, []
        for each in messages:
            peer, group, append = each
            if type(append) is AppendEntries and not append.entries and group != CATALOG_GROUP and peer in self._peers:
                heartbeat = Heartbeat(group, append.term, append.commit, append.round, *append.previous)
                unsent.setdefault(peer, []).append(heartbeat)
            else:
                effects.messages.append(each)
        for peer, items in unsent.items():
            effects.messages.insert(0, (peer, CATALOG_GROUP, Heartbeats(items)))

    # --- followers answer ---

    def on_heartbeats(self, source: NodeId, message: Heartbeats, awake: Collection[GroupId], effects: Effects) -> None:
        """Give each heartbeat to its replica, and send their replies in one message."""
        now_ms, wall_ms, replies = self._home.now_ms, self._home.wall_ms, []
        for heartbeat in message.items:
            replica = self._replicas.get(group := heartbeat.group)
            if not isinstance(replica, PlacedReplica) or self._is_other_directory(source, replica):
                continue
            role, was_awake = replica.raft.current_role, group in awake
            is_quiescent = not was_awake and replica.skip_turn(now_ms, wall_ms)
            if is_quiescent and type(role) is Follower and (reply := role.answer_without_turn(source, heartbeat)):
                replies.append((group, reply))
                continue
            self._wake(group)
            replica.on_message(source, heartbeat.as_append(), effects)
            if not was_awake:
                replica.quiesce(now_ms)
            match sent := role.state.output.messages:
                case [(target, AppendReply() as reply)] if target == source and not replica.is_unready:
                    replies.append((group, reply))
                    sent.clear()
        if replies:
            effects.messages.append((source, CATALOG_GROUP, HeartbeatReplies(replies)))

    def on_replies(
        self, source: NodeId, message: HeartbeatReplies, awake: Collection[GroupId], effects: Effects
    ) -> None:
        """Give each reply to its replica, and answer the reads that it confirms."""
        now_ms, wall_ms = self._home.now_ms, self._home.wall_ms
        for group, reply in message.items:
            replica = self._replicas.get(group)
            if not isinstance(replica, PlacedReplica) or self._is_other_directory(source, replica):
                continue
            role = replica.raft.current_role
            if type(role) is not Leader or group in awake or not role.take_without_turn(source, reply, now_ms):
                self._wake(group)
                replica.on_message(source, reply, effects)
            elif (output := role.state.output).messages or (
                output.reads and not replica.serve_without_turn(output, now_ms, wall_ms, effects)
            ):
                self._wake(group)
