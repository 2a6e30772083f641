"""The controls of the workloads that move money: transactions on keys and engines, resources, and retries."""

from typing import Any

from aegis_replication._client.rpc import writer
from aegis_replication._client.transactions.attempt import Attempt
from aegis_replication._client.transactions.decisions import DecisionLog
from aegis_replication.errors import Settled
from aegis_replication.simulation.mutants.mutant import around
from aegis_replication.state_machine.commands import Increment
from aegis_replication.state_machine.sessions import SessionMachine
from tests.lifecycle.clients.bank import SETTLED
from tests.lifecycle.clients.books import ATOMIC, CONSERVED, ONCE, TRUE_OUTCOME
from tests.lifecycle.controls.control import TWO_SHARDS, Control, mutants, off
from tests.lifecycle.plan import ENGINES
from tests.lifecycle.workloads.resources import FOLLOWS


def _forget_increments(decode: Any, machine: SessionMachine, entry: Any) -> Any:
    """Run a repeated increment again, but let `settle` find its result."""
    for name, sequence, _, body in (commands := decode(machine, entry)):
        if isinstance(body, Increment) and name in machine._sessions:
            machine._sessions[name].results.pop(sequence, None)
    return commands


async def _overlook_record(decide: Any, log: DecisionLog, transaction: str) -> bool:
    await decide(log, transaction)
    return False


# The tellers hurry at each command, and `set_leases` is the cheapest.
CONTROLS = {
    "intents_not_in_snapshot": Control(
        mutants("intents_not_in_snapshot"), ATOMIC, "transactions", "restore " * 8, **TWO_SHARDS
    ),
    "reads_not_validated": Control(
        [off(Attempt, "_conditions", [])], CONSERVED, "transactions", "set_leases wait " * 5
    ),
    "leaders_settle_nothing": Control(mutants("leaders_settle_nothing"), SETTLED, "transactions", "wait", **TWO_SHARDS),
    "hold_not_in_snapshot": Control(
        mutants("hold_not_in_snapshot"),
        ATOMIC,
        "engine_transactions",
        "restore " * 8,
        state_machine=ENGINES[1],
        **TWO_SHARDS,
    ),
    "trial_not_undone": Control(
        mutants("trial_not_undone"),
        f"{ONCE}|{ATOMIC}",
        "engine_transactions",
        "wait",
        state_machine=ENGINES[2],
        **TWO_SHARDS,
    ),
    "commit_record_overlooked": Control(
        [around(DecisionLog, "decide", _overlook_record)], FOLLOWS, "resources", "set_leases wait " * 3
    ),
    "retry_applied_again": Control(
        [around(SessionMachine, "_decode", _forget_increments)], ONCE, "retries", "wait " * 4
    ),
    "settle_denies_a_write": Control([off(writer, "outcome_of", Settled(False))], TRUE_OUTCOME, "retries", "wait " * 8),
}
