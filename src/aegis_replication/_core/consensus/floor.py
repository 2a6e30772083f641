"""The floor: a committed entry that every member has acknowledged, below which no voter's log can end.

A node that starts on an old copy of its directory has forgotten acknowledgements, so its vote could elect a leader that
lacks committed entries. It can't know that by itself. So the leader finds the floor here, every member stores it, and a
candidate sends it with its requests. The vote of a log that ends below it counts only if all voters agree.
"""

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.messages import Floor
from aegis_replication._core.consensus.peer_info import KEEPS_FLOOR
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication._core.consensus.replication import Replication
from aegis_replication.log import NOTHING, EntryId


class FloorRaiser:
    """A leader's periodic search for the floor, and its announcement to the followers."""

    def __init__(self, state: ReplicaState, replication: Replication) -> None:
        self._state, self._replication = state, replication
        self.due_ms = state.now_ms + state.floor_every_ms
        # Where the log ended when `advance` was called last.
        self._last_index = state.log.last_index
        # What each follower was told last, and when the connection that carried it was made.
        self._told: dict[NodeId, tuple[Floor, float]] = {}

    def advance(self) -> None:
        """Raise the floor, and tell the followers that don't know it yet. A sole member needs none."""
        state = self._state
        self.due_ms = state.now_ms + state.floor_every_ms
        is_idle, self._last_index = self._last_index == state.log.last_index, state.log.last_index
        if self._replication.progress and (floor := max(state.floor, self._held_by_all())) != NOTHING:
            state.raise_floor(floor, at_once=is_idle and not state.is_disk_full)
            self._announce(Floor(state.term, floor, is_idle))

    def _held_by_all(self) -> EntryId:
        """Return the last committed entry that all members hold; NOTHING if it is compacted or precedes their list.

        Learners count, because they can be promoted while they lag. A later member is promoted only once it holds the
        entry that added it. So no configuration from this entry on has a voter that lacks it.
        """
        state = self._state
        index = min(state.log.committed, *self._replication.matches.values())
        term = state.log.term_at(index)
        return NOTHING if term is None or index < state.configurations.index else EntryId(term, index)

    def _announce(self, message: Floor) -> None:
        """Send `message` once on each connection, to the followers that support it and hold its entry."""
        state, before, self._told = self._state, self._told, {}
        for peer, progress in self._replication.progress.items():
            peer_info = state.peer_infos.get(peer)
            if peer_info is not None and peer_info.features & KEEPS_FLOOR and progress.match >= message.entry.index:
                self._told[peer] = message, state.connected_ms[peer]
                if self._told[peer] != before.get(peer):
                    state.send(peer, message)
