"""The commands of `aegis tx`: inspect and resolve the pending transactions of a sharded cluster."""

from typing import Annotated, Any

import msgspec
from cyclopts import App, Parameter

from aegis_replication._client.transactions.unresolved import UnsettledTransaction, UnsettledTransactions
from aegis_replication.cli import exit_codes
from aegis_replication.cli.options import FORMAT, Format, examples
from aegis_replication.cli.output import print_record, print_rows, reporting_result, say
from aegis_replication.cli.target import TARGET, Target
from aegis_replication.cli.typed_keys import shown_key

app = App(
    name="tx",
    help="Inspect and resolve cross-shard transactions.",
    help_epilogue=examples("aegis tx list", "aegis tx show ID", "aegis tx resolve ID"),
)

TransactionId = Annotated[str, Parameter(help="The transaction id, as shown by `aegis tx list`.")]


@app.command(name="list", help_epilogue=examples("aegis tx list", "aegis tx list -o json"))
def list_(*, target: Target = TARGET, format: Format = FORMAT) -> int:
    """List the transactions that hold locks or still have a commit record, oldest first.

    Each shard reports its oldest 1,000 of each kind. If a shard doesn't respond, the exit code is 3.
    """
    found = target.call(lambda db: db.unsettled_transactions())
    if found.transactions or format.output != "table":
        rows = [_transaction_row(each) for each in found.transactions]
        print_rows(rows, format.output, columns=("id", "state", "age_ms", "shards", "locks"))
    elif not found.silent_shards:
        say("there are no unresolved transactions")
    return _report_unresponsive_shards(found)


@app.command(help_epilogue=examples("aegis tx show ID"))
def show(id: TransactionId, /, *, target: Target = TARGET, format: Format = FORMAT) -> int:
    """Print a transaction's state, its primary shard, and its first locked keys."""
    found = target.call(lambda db: db.unsettled_transactions(id))
    if found.transactions:
        print_record(_transaction_row(found.transactions[0]), format.output)
    elif not found.silent_shards:
        return _report_not_found(id)
    return _report_unresponsive_shards(found)


@app.command(help_epilogue=examples("aegis tx resolve ID"))
def resolve(id: TransactionId, /, *, target: Target = TARGET, format: Format = FORMAT) -> int:
    """Resolve a transaction: if it is committed, complete it; otherwise abort it. Safe while its client is running."""
    is_committed = target.call(lambda db: db.resolve_transaction(id))
    if is_committed is None:
        return _report_not_found(id)
    outcome = "committed" if is_committed else "aborted"
    with reporting_result(f"transaction {id} is {outcome}"):
        print_record({"id": id, "outcome": outcome}, format.output)
    return exit_codes.OK


def _transaction_row(transaction: UnsettledTransaction) -> dict[str, Any]:
    """Return a transaction as it is printed."""
    return msgspec.structs.asdict(transaction) | {"keys": [shown_key(key) for key in transaction.keys]}


def _report_not_found(id: str) -> int:
    """Say that no shard knows a transaction, and return the exit code."""
    say(f"aegis: no shard has a record of transaction {id}: it is resolved, or never existed")
    return exit_codes.NOT_FOUND


def _report_unresponsive_shards(found: UnsettledTransactions) -> int:
    """Name the shards that gave no answer, and return the exit code."""
    for shard, why in found.silent_shards.items():
        say(
            f"aegis: shard {shard} doesn't respond, and the transactions that it decides keep their locks until it "
            f"does: {why}"
        )
    return exit_codes.UNAVAILABLE if found.silent_shards else exit_codes.OK
