"""Takes an engine's replica through damaged files, another program's writes, and a disk that was full.

A replica whose files have a flaw gives them up before it uses the outcome of the task that has found it. It then
neither answers nor leads, and fetches a member's state. Its files are kept, so nothing is lost if no voter has a
better one: it then continues with them. An edit counts from then on. Damage is *tolerated*: the replica serves as
plain SQLite would, makes no copies, and goes on asking for an intact state.
"""

from math import inf
from typing import Final

from aegis_replication._core.consensus import internal
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.replica.commands import Commands
from aegis_replication._core.replica.machine_tasks import FlawedFiles, LackOfRoom, MachineTasks
from aegis_replication._core.replica.replacement import Replacement
from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication.errors import StorageError

_FIRST_PAUSE_MS: Final = 500.0
_PAUSE_MS_MAX: Final = 8_000.0  # nothing tells how much room an entry needs, and a failed attempt takes what there is

_NO_SOURCE: Final = "no other member offers an intact state"
_REMEDY: Final = "restore a backup, or a file that `.recover` of sqlite3 has made from it"


class Healing:
    """The response of one replica to the flaws and failures that another state, or room, cures."""

    def __init__(
        self, raft: Raft, commands: Commands, tasks: MachineTasks, flow: SnapshotFlow, replacement: Replacement
    ) -> None:
        self._raft, self._commands, self._status, self._tasks = raft, commands, commands.status, tasks
        self._flow, self._replacement, self.health = flow, replacement, tasks.health
        self._given_up_at = -1  # the number of snapshots that had been loaded when the files were last given up
        self._tolerated_at = -1  # likewise, when no member had a better state than the damaged files
        self._due_ms = inf  # of the next attempt after a lack of room
        self._pause_ms, self._tried_ms = _FIRST_PAUSE_MS, -inf  # the pause before the last attempt, and its time

    @property
    def has_given_up(self) -> bool:
        """Whether the files were given up, and no other state has been loaded since."""
        return self._given_up_at == self._tasks.restored_count

    @property
    def is_tolerated(self) -> bool:
        """Whether the replica continues with damaged files, because no member has offered a better state."""
        return self._tolerated_at == self._tasks.restored_count and not self.health.is_edited

    def describe(self) -> str:
        """Return the flaw of the files, and what follows from it; "" if there is none."""
        if not (flaw := self.health.flaw):
            return ""
        if type(self._tasks.failure) is LackOfRoom:
            return f"{flaw}, and {self._tasks.failure}"
        if not self.is_tolerated:
            return f"{flaw}, so it takes the state of another member: start any that is down"
        return f"{flaw}, and {_NO_SOURCE}: {_REMEDY}"

    @property
    def has_no_intact_state(self) -> bool:
        """Whether the replica has no state to lend, and none is on its way."""
        return bool(self.health.flaw) or self._raft.repair.lacks_state

    # --- flawed files ---

    def give_up_flawed_files(self) -> bool:
        """Give up the state if its files have a flaw. Return True if so: no caller may then wait for the replica.

        Raises StorageError if a node without shards can't go on, and has no other member.
        """
        raft, status = self._raft, self._status
        if not (flaw := self.health.flaw) or status.restoring is not None:
            return False
        if raft.repair.lacks_state or self._replacement.relayed or (self.has_given_up and status.halted):
            return False  # in the last case, a fetched state has failed to load, and another would too
        if not raft.configurations.members - {raft.node}:
            self._tolerate_alone()
        if not self.health.flaw or self.is_tolerated:
            return False
        self._given_up_at = self._tasks.restored_count
        self._tasks.doubt(raft.log.last_index)
        raft.halt(flaw, since="has flawed files")
        self._flow.discard_state(flaw)
        return True

    def _tolerate_alone(self) -> None:
        """Continue with the files, because there is no other member. Raises StorageError if that is impossible."""
        if not self.is_tolerated:
            internal.note(self._raft, self._tolerate(), is_alarming=True)
        if self._status.halted and type(self._tasks.failure) is FlawedFiles and not self._tasks.contains_failures:
            raise StorageError(self.describe())

    def _tolerate(self) -> str:
        """Accept an edit, and tolerate damage. Return a line for the log."""
        line = f"{self.health.flaw}, but {_NO_SOURCE}: continuing with that file"
        self.health.accept_edit()
        self._given_up_at = -1
        if self.health.flaw:
            self._tolerated_at = self._tasks.restored_count
        return line

    @property
    def can_return(self) -> bool:
        """Whether the replica has given up flawed files, with which it could continue."""
        has_files = self._tasks.has_own_state and not self.health.is_lost
        return self.has_given_up and has_files and self._commands.divergence is None

    def return_to_files(self) -> None:
        """Continue with the files that were given up, because no voter offers an intact state."""
        self._flow.reopen(self._tolerate())

    def on_offer(self) -> None:
        """Tolerate the damage no longer, because a member has an intact state."""
        self._tolerated_at = -1

    # --- a full disk ---

    def resume_after_lack_of_room(self, now_ms: float) -> None:
        """If a full disk has halted the replica, try again after a pause, which grows while the attempts fail."""
        if not self._status.halted or type(self._tasks.failure) is not LackOfRoom or self._raft.repair.lacks_state:
            self._due_ms = inf
        elif self._due_ms == inf:
            is_repeated = now_ms < self._tried_ms + _PAUSE_MS_MAX
            self._pause_ms = min(2 * self._pause_ms, _PAUSE_MS_MAX) if is_repeated else _FIRST_PAUSE_MS
            self._due_ms = now_ms + self._pause_ms
        elif now_ms >= self._due_ms and self._status.restoring is None:
            self._due_ms, self._tried_ms = inf, now_ms
            self._flow.load_again("its disk was full: trying again")
