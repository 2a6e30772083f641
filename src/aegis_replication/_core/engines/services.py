"""The services of a storage engine: an own machine that runs in threads, and may take part in transactions."""

from collections.abc import Sequence
from math import inf
from typing import Any

from aegis_replication._core.engines.adoption import Adoption
from aegis_replication._core.engines.deferral import Deferral
from aegis_replication._core.engines.dry_runs import DryRuns
from aegis_replication._core.engines.own_services import OwnServices
from aegis_replication._core.engines.participant import EngineParticipant
from aegis_replication._core.engines.periodic import PeriodicCommands
from aegis_replication._core.engines.reads import ThreadedReads
from aegis_replication._core.engines.recordings import RecordedParticipant
from aegis_replication._core.engines.transactions import EngineTransactions
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_with
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.errors import ChangePending, ChangeRefused
from aegis_replication.state_machine._requests import declares_growth
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.own import OwnMachine


class EngineServices(OwnServices):
    """Runs reads as tasks, and keeps requests waiting while a transaction holds the shard."""

    def __init__(self, replica: Replica, limits: ReplicaLimits, machine: OwnMachine) -> None:
        super().__init__(replica, limits, machine)
        # Only the simulator has engines that take no part in transactions.
        self.transactions = EngineTransactions(replica, machine) if isinstance(machine, EngineParticipant) else None
        self.reads = reads = ThreadedReads(replica, limits, self.transactions)
        self._parked = reads.parked
        self.periodic = PeriodicCommands(replica)
        replica.intake.needs_room_on_all_voters = any(map(declares_growth, machine.command_types))
        threaded = replica.commands.parts.threaded
        self._dry_runs = DryRuns(replica, threaded.tester) if threaded and threaded.tester else None
        replica.commands.dry_runs = self._dry_runs
        adopter = threaded.adopter if threaded else None
        self.adoption = Adoption(replica, adopter, self.transactions) if adopter and self.transactions else None
        self._deferral = Deferral(replica, reads)
        if (
            isinstance(machine, RecordedParticipant) and replica.commands.tasks is not None
        ):  # a program could see handlers run late
            replica.commands.tasks.may_wait = self._deferral.try_prolong

    def admit(
        self, command: SessionCommand[Any], body: bytes, request: bytes, caller: Caller, replies: list[Reply]
    ) -> None:
        """Queue a command or a step of a transaction for the log, or for the release of the shard."""
        transactions = self.transactions
        if transactions is not None and type(command.body) is bytes:  # `is_step` would cost each command a call
            transactions.admit_step(request, caller, replies)  # not `body`, or an envelope could forge a step
        elif transactions is not None and transactions.is_active and command.body is not None:
            transactions.admit(self.programs.complete(body), caller, replies)
        else:
            self._replica.admit(self.programs.complete(body), caller, replies)

    def check_shardable(self) -> None:
        """Raise ChangePending until the data has adopted `shard_by`, and ChangeRefused if it breaks a rule."""
        if self.adoption is not None and (obstacle := self.adoption.obstacle):
            is_final = (findings := self.adoption.findings) is not None and not findings.is_due
            raise (ChangeRefused if is_final else ChangePending)(f"the cluster can't get shards yet: {obstacle}")

    def after_apply(self, effects: Effects) -> bool:
        """Advance the parked queries, which tasks run. Return whether a handover needs another turn."""
        self.due_ms = self._parked.advance(effects.replies) if self._parked.all else inf
        if self._deferral.last_index:
            self.due_ms = min(self.due_ms, self._deferral.hold_reads())
        if self._dry_runs is None:
            return False
        self._dry_runs.release_if_deposed()
        return self._dry_runs.hand_over_if_due()

    def after_reads(self, replies: list[Reply]) -> None:
        """Pass on the requests that are released or due, and turn away the reads that wait for a long replay."""
        replica = self._replica
        if self.reads.count and (replay := replica.replay) and replay.is_long and not replica.raft.is_leader:
            callers = self.reads.drop_all() if replica.loading else self.reads.drop_beyond(replica.applied)
            why = f"node {replica.node} is replaying its log: try again, or use another node"
            replies.extend(reply_with(caller, wire.REFUSED, why) for caller in callers)
        if (held := self.transactions) and (held.is_active or held.intents is not held.participant.published):
            held.advance(replies)
        if self.adoption is not None and replica.raft.is_leader:
            self.adoption.advance()
        # Last, because any step above may reply to one.
        if self.periodic.commands:
            self.due_ms = min(self.due_ms, self.periodic.advance(replies))

    def fail_pending(self, replies: list[Reply]) -> Sequence[Caller]:
        """Remove the commands that wait for a transaction, and return their callers."""
        return () if self.transactions is None else self.transactions.drop_commands()

    def close(self, replies: list[Reply]) -> None:
        """Discard the replies to periodic commands."""
        self.periodic.take_replies(replies)


def adoption_of(replica: Replica) -> Adoption | None:
    """Return the adoption of a replica; None unless its engine has `shard_by`."""
    services = replica.machine_services
    return services.adoption if isinstance(services, EngineServices) else None
