"""Mutants of two-phase commit with external resources. They patch the client, which the simulator doesn't run."""

from typing import Any

from aegis_replication._client.transactions.decisions import DecisionLog
from aegis_replication._client.transactions.enlistment import Enlistment
from aegis_replication._client.transactions.recovery import Recovery
from aegis_replication._client.transactions.resources import Xid
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead
from aegis_replication.state_machine.commands import Batch, KeyValue


def _without_record(commit_record: Any, *arguments: Any) -> Batch:
    return Batch((), commit_record(*arguments).conditions)


def _without_fence(commit_record: Any, log: DecisionLog, *arguments: Any) -> Batch:
    batch = commit_record(log, *arguments)
    return Batch(batch.operations, tuple(each for each in batch.conditions if each is not log._fence))


async def _only_read(log: DecisionLog, transaction: str) -> bool:
    return any(record.key.endswith(transaction.encode()) for record in await log.records())


async def _without_aborted(stalled: Any, recovery: Recovery, log: DecisionLog) -> list[str]:
    aborts = b"".join(record.key for record in await log.records() if not log.unconfirmed(record))
    return [each for each in await stalled(recovery, log) if each.encode() not in aborts]


async def _confirm_later_records(
    confirm: Any, recovery: Recovery, log: DecisionLog, record: KeyValue, prepared: set[Xid]
) -> None:
    for each in await log.records():
        await confirm(recovery, log, each, prepared)


MUTANTS = (
    Mutant(
        "resource_commit_not_logged",
        "a transaction with external resources writes no commit record",
        (around(DecisionLog, "commit_record", _without_record),),
    ),
    Mutant(
        "xid_without_resource",
        "all resources of a transaction get the same xid",
        (around(DecisionLog, "xid", lambda xid, log, transaction, resource: xid(log, transaction, "a")),),
    ),
    Mutant(
        "resource_abort_not_logged",
        "recovery rolls back without writing an abort record first",
        (instead(DecisionLog, "decide", _only_read),),
    ),
    Mutant(
        "decision_removed_unconfirmed",
        "the first confirmation of a resource removes the commit record",
        (around(DecisionLog, "confirm", lambda confirm, log, record, remaining: confirm(log, record, ())),),
    ),
    Mutant(
        "confirmed_by_stale_listing",
        "recovery confirms a commit by a listing that is older than the commit record",
        (around(Recovery, "_confirm", _confirm_later_records),),
    ),
    Mutant(
        "receipt_ignored",
        "recovery takes an xid that is not listed as committed, without checking its receipt",
        (around(DecisionLog, "unconfirmed", lambda unconfirmed, *given: dict.fromkeys(unconfirmed(*given), "")),),
    ),
    Mutant(
        "late_prepare_kept",
        "recovery skips a transaction that an earlier recovery aborted",
        (around(Recovery, "_stalled", _without_aborted),),
    ),
    Mutant(
        "foreign_xid_aborted",
        "recovery presumes that a transaction of another cluster is aborted",
        (instead(DecisionLog, "owns", lambda log, xid: True),),
    ),
    Mutant(
        "lost_decision_aborted",
        "recovery ignores that the decision log was deleted",
        (instead(DecisionLog, "owns", lambda log, xid: xid.cluster == log._cluster),),
    ),
    Mutant(
        "abort_removed_unfenced",
        "a paused client can commit after its abort record was removed",
        (around(DecisionLog, "commit_record", _without_fence),),
    ),
    Mutant(
        "unknown_outcome_rolled_back",
        "a client rolls back its resources after a commit of unknown outcome",
        (instead(Enlistment, "_resolve", lambda enlistment, log: enlistment.rollback()),),
    ),
)
