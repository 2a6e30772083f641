"""Checks waiting queries and periodic commands by packets, logs and the engines' files, not by a replica's records."""

from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple, cast

from aegis_replication._base.ids import GroupId, LogIndex, NodeId, Term
from aegis_replication._core.protocol.replies import Caller
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.machine_parts import MachineParts
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import Entry, Kind
from aegis_replication.simulation.checkers.invariants import InvariantChecker
from aegis_replication.simulation.checkers.model import KeyValueModel
from aegis_replication.simulation.cluster import GROUP
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.own_disk import own_disk
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.commands import Increment

INTERVALS_MS: Final = {b"often": 200.0, b"seldom": 700.0}
"""The interval of each periodic command, by the key that it increments. No client writes these keys."""

SAMPLE_MS: Final = 10.0
_IDLE_SAMPLES_MAX: Final = 8  # longer than a flush blocks a process, but the next command must not hide a lost wake-up


class Poll(NamedTuple):
    """A query for the value and version of `key`, which raises NotYet until that version is above `after`."""

    caller: Caller
    key: bytes
    after: int


@dataclass
class _Wait:
    """A poll that has raised NotYet in a process, which hasn't replied yet."""

    poll: Poll
    host: Host
    life: int
    idle_samples: int = 0  # in a row, at which the engine had an answer and no task


class WaitingChecker(InvariantChecker):
    """Also checks the polls and the periodic commands of one group."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.model = cast(KeyValueModel, self.machines[GROUP].model)
        self.waits: dict[Caller, _Wait] = {}
        self._unanswered: dict[Caller, tuple[Poll, Host, LogIndex]] = {}  # each with the entry that it must reflect
        self._proposed_ms: dict[tuple[Term, bytes], float] = {}

    def make_machine(self, node: NodeId, group: GroupId) -> Machine:
        """Return a checked machine, whose engine has its files on the disk of `node`."""
        machine = super().make_machine(node, group)
        own = MachineParts.of(machine).own
        assert own is not None, f"group {group} has no own machine"
        own.attach(own_disk(self.hosts[node].disk, group))
        return machine

    def _answer_at(self, index: LogIndex, poll: Poll) -> tuple[bytes, int] | None:
        """Return the answer to `poll` after entry `index`. None stands for NotYet."""
        item = self.model.at(index, poll.key)
        return item if item and item[1] > poll.after else None

    def on_poll_sent(self, poll: Poll, host: Host) -> None:
        """Record the last acknowledged entry, which the answer must reflect."""
        self._unanswered[poll.caller] = poll, host, self.machines[GROUP].acknowledged

    def on_not_yet(self, poll: Poll) -> None:
        """Record that the handler of `poll` has raised NotYet."""
        if poll.caller in self._unanswered:
            host = self._unanswered[poll.caller][1]
            host.disk.faults["query_rerun_in_vain" if poll.caller in self.waits else "query_waited"] += 1
            self.waits[poll.caller] = _Wait(poll, host, host.life)

    def on_poll_refused(self, caller: Caller) -> None:
        """Record a reply that sends the caller elsewhere."""
        _, host, _ = self._take_unanswered(caller)
        host.disk.faults["wait_interrupted"] += self.waits.pop(caller, None) is not None

    def on_poll_answered(self, caller: Caller, answer: tuple[bytes, int] | None) -> None:
        """Check that an answer, or None for NotYet, comes from a committed state that is no older than the poll."""
        poll, host, since = self._take_unanswered(caller)
        until = len(self.agreement[GROUP].committed)
        if all(self._answer_at(index, poll) != answer for index in range(since, until + 1)):
            detail = f"{host.node} answers {poll} with {answer!r:.100}, which fits no entry from {since} to {until}"
            raise InvariantBroken("a waiting query's answer is not stale", detail)
        if self.waits.pop(caller, None):
            woken = "woken_at_leader" if host.leads else "woken_at_follower"
            host.disk.faults[woken if answer else "wait_expired"] += 1

    def _take_unanswered(self, caller: Caller) -> tuple[Poll, Host, LogIndex]:
        """Remove and return the record of a poll that gets its reply."""
        if caller not in self._unanswered:
            raise InvariantBroken("a waiting query gets one reply", f"request {caller} gets another")
        return self._unanswered.pop(caller)

    def sample_waits(self) -> None:
        """Check that no engine stays idle while its files hold the answer to a poll. Call this every SAMPLE_MS."""
        for wait in [*self.waits.values()]:
            host, poll = wait.host, wait.poll
            if host.life != wait.life:
                del self.waits[poll.caller]
                host.disk.faults["wait_crashed"] += 1
                continue
            index = own_disk(host.disk, GROUP).state.index
            is_due = host.is_up and host.process.tasks.is_idle and self._answer_at(index, poll)
            wait.idle_samples = wait.idle_samples + 1 if is_due else 0
            if wait.idle_samples > _IDLE_SAMPLES_MAX:
                raise InvariantBroken("no wake-up is lost", f"{host.node} is idle at entry {index}, and holds {poll}")

    def on_effects(self, host: Host, effects: Effects) -> None:
        """Check effects that are about to be carried out, and the periodic commands that a leader has appended."""
        super().on_effects(host, effects)
        for write in effects.writes:
            for entry in write.entries:
                if host.leads and entry.term == host.replica(GROUP).raft.term:
                    for key in self._periodic_keys(entry):
                        self._check_proposal(host, entry, key)

    def _periodic_keys(self, entry: Entry) -> list[bytes]:
        """Return the key of each periodic command in `entry`."""
        commands = self.model.decode(entry.payload) if entry.kind == Kind.COMMANDS else []
        return [body.key for *_, body in commands if isinstance(body, Increment) and body.key in INTERVALS_MS]

    def _check_proposal(self, host: Host, entry: Entry, key: bytes) -> None:
        """Check that the leader's engine has applied all earlier commands of the kind, and that this one is due."""
        log, applied = host.replica(GROUP).raft.log, own_disk(host.disk, GROUP).state.index
        what = f"{host.node} proposes {key.decode()} in entry {entry.index}"
        unapplied = range(max(applied + 1, log.first), entry.index + 1)
        if sum(self._periodic_keys(log.get(index)).count(key) for index in unapplied) > 1:
            detail = f"{what}, and its engine has yet to apply another after entry {applied}"
            raise InvariantBroken("one periodic command of a kind at a time", detail)
        gap_ms = host.own_clock.now_ms - self._proposed_ms.get((entry.term, key), -inf)
        if gap_ms < INTERVALS_MS[key]:
            raise InvariantBroken("a periodic command keeps its interval", f"{what}, after {gap_ms:.0f} ms")
        self._proposed_ms[entry.term, key] = host.own_clock.now_ms
        host.disk.faults["periodic_at_takeover" if gap_ms == inf else "periodic_repeated"] += 1
