"""The status of a replica's machine, which decides what its state may be used for."""

from aegis_replication._core.replica.restoring import SnapshotLoad
from aegis_replication.state_machine.base import Steps


class MachineStatus:
    """Whether a machine is within an entry, is loading a snapshot, has lost its state, or has halted.

    These conditions overlap: for example, a machine that has halted within an entry may load a snapshot. Only the
    methods of this class change them. Four attributes summarize them, and cost the hot path no call:

    - `is_between_entries`: no entry is partly applied.
    - `is_usable`: the state is neither loading, lost nor halted.
    - `shows_whole_entries`: a query that starts now sees no part of an entry.
    - `is_directly_readable`: so does a call of the machine from the event loop.

    The last two differ from the first only for a threaded machine. Its queries are tasks, which never see a part of a
    command, and the event loop never reads its state.

    | Use | Needs | Usable | Why |
    | --- | --- | --- | --- |
    | Ordinary read | whole entries | no | Once admitted and confirmed, it may see the old state during a load. |
    | Local read | directly readable | yes | It skips the checks of `on_request`, and can become an ordinary read. |
    | Snapshot | between entries | yes | It replaces the log, so it must be exactly the state after one entry. |
    | Comparison | between entries | yes | The digest of any other state would report a false divergence. |
    | Merge | between entries, to copy | yes | The donor's state here becomes a part of the receiver's on all nodes. |
    | Conversion | nothing | yes | The state becomes the first shard. No command follows the group's last entry. |
    """

    def __init__(self, *, is_threaded: bool = False) -> None:
        self._is_threaded = is_threaded
        # Whether the paused entry or the load can't continue until a task of a threaded machine ends.
        self.awaits_task = False
        # What is left of an entry if a turn ended within it. Until it is finished, the machine shows a part of it.
        self.unfinished_entry: Steps | None = None
        # The snapshot that is taking the state's place, step by step.
        self.restoring: SnapshotLoad | None = None
        # True from damage until a leader's snapshot is loaded. Raft's `lacks_state` already ends when that is stored.
        self.is_state_lost = False
        # Why nothing more is applied, such as a command of a later program; "" while commands are applied.
        self.halted = ""
        # Whether most members replicate another machine. The replica then doesn't lead, even with a usable state.
        self.is_wrong_machine = False
        self._summarize()

    def __repr__(self) -> str:
        return f"MachineStatus({vars(self)})"

    def pause_entry(self, steps: Steps) -> None:
        """Keep the remaining `steps` of an entry for a later turn."""
        assert self.is_usable, f"an entry is applied in {self}"
        assert self.unfinished_entry in (None, steps), f"a second entry has begun in {self}"
        self.unfinished_entry = steps
        self._summarize()

    def finish_entry(self) -> None:
        """Record that the paused entry has no steps left."""
        assert not self.is_between_entries, f"no entry is paused in {self}"
        self.unfinished_entry = None
        self._summarize()

    def begin_load(self, load: SnapshotLoad) -> None:
        """Record that a snapshot is being loaded. A leader's may arrive at any time, and replaces an earlier load."""
        assert self.is_usable or not load.is_initial_load, f"a replica starts in {self}"
        self.restoring = load
        self._summarize()

    def finish_load(self) -> None:
        """Record that the snapshot has replaced the state. An entry that paused or halted it lies before that."""
        assert self.restoring is not None, f"no load can finish in {self}"
        self.restoring = self.unfinished_entry = None
        self.is_state_lost, self.halted = False, ""
        self._summarize()

    def abandon_load(self) -> None:
        """Record that the snapshot can't be loaded."""
        assert self.restoring is not None, f"no load can be abandoned in {self}"
        self.restoring = None
        self._summarize()

    def lose_state(self) -> None:
        """Record that the state is damaged, which may be found at any time. That ends a paused entry and a load."""
        self.restoring = self.unfinished_entry = None
        self.is_state_lost = True
        self._summarize()

    def forget_failure(self) -> None:
        """Record that the state can be loaded again from the machine's own files."""
        self.is_state_lost, self.halted = False, ""
        self._summarize()

    def halt(self, why: str) -> None:
        """Record that no entry is applied until a snapshot is loaded. A paused entry stays partly applied."""
        assert why, "a halt needs a reason"
        assert self.restoring is None, f"the end of the load would undo the halt in {self}"
        self.halted = why
        self._summarize()

    def await_task(self) -> None:
        """Record that the entry or the load waits for a task."""
        assert self._is_threaded, f"no task can run in {self}"
        self.awaits_task = True

    def finish_task(self) -> None:
        """Record that a task has ended, which may be the awaited one."""
        self.awaits_task = False

    def _summarize(self) -> None:
        """Update the attributes that summarize the conditions."""
        self.is_between_entries = self.unfinished_entry is None
        self.shows_whole_entries = self.is_between_entries or self._is_threaded
        self.is_directly_readable = self.is_between_entries and not self._is_threaded
        self.is_usable = self.restoring is None and not self.is_state_lost and not self.halted
