"""`aegis cluster recover` on the directories of a sharded cluster."""

import time
from collections.abc import Sequence
from pathlib import Path
from random import SystemRandom

import msgspec

from aegis_replication._server.offline.recovering_shards import ShardRecovery, plan_recovery, recover_shards
from aegis_replication._server.offline.survivors import GroupSurvival
from aegis_replication.cli.confirming import confirm
from aegis_replication.cli.output import print_done, print_rows, say, shell_quote
from aegis_replication.errors import InvalidArgument


def print_recovery_plan(directories: Sequence[Path], output: str) -> None:
    """Print what the survivors hold of each group, and the next step."""
    plan = plan_recovery(directories)
    print_rows(msgspec.to_builtins(list(plan.groups)), output, columns=GroupSurvival.__struct_fields__)
    if not plan.is_needed:
        say("aegis: nothing was changed, and no recovery is needed: every group has a majority. Start these nodes")
        return
    _warn_of_data_loss(plan)
    abandon = f" --abandon {','.join(map(str, missing))}" if (missing := plan.shards("missing")) else ""
    again = f"aegis cluster recover {' '.join(map(shell_quote, directories))} --unsafe{abandon}"
    say(f"aegis: nothing was changed; to recover: {again}")


def recover(directories: Sequence[Path], abandon: str, *, yes: bool, output: str) -> None:
    """Say what is lost, ask, and make the survivors the only nodes."""
    try:
        shards = [int(each) for each in abandon.split(",") if each.strip()]
    except ValueError:
        raise InvalidArgument(f"--abandon {abandon}: give the numbers of shards, such as 5,7") from None

    def ask(plan: ShardRecovery) -> None:
        """Raise InvalidArgument unless the operator agrees."""
        _warn_of_data_loss(plan)
        confirm(plan.cluster, yes=yes)

    now_ms = time.time_ns() // 1_000_000
    done = recover_shards(directories, now_ms=now_ms, random=SystemRandom(), abandon=shards, confirm=ask)
    result = f"the cluster consists of {', '.join(done.nodes)}"
    message = f"{result} now. Start these nodes, then add nodes with empty directories (--join)"
    print_done(result, msgspec.to_builtins(done), output, message=message)


def _warn_of_data_loss(plan: ShardRecovery) -> None:
    """Say what the recovery keeps, and what it can't."""
    without = f", without {', '.join(plan.removed)}" if plan.removed else ""
    say(f"aegis: cluster {plan.cluster} would continue with {', '.join(plan.nodes)}{without}.")
    for state, text in (
        ("complete", "Shards that keep all acknowledged writes"),
        ("unsure", "Shards that lose any writes that only the lost nodes had, even acknowledged ones"),
        ("missing", "Shards that have no surviving replica and lose all keys"),
    ):
        if shards := plan.shards(state):
            say(f"  {text}: {', '.join(map(str, shards))}.")
    if plan.shards("unsure") or plan.shards("missing"):
        say(
            "  A cross-shard transaction may be left partly applied if one of its shards loses writes. All locks are "
            "released."
        )
    if plan.groups[0].state != "complete":
        say("  Recent changes to users, tokens and the sharding policy may be lost.")
    say("  The survivors keep their CRDT objects; changes that only lost nodes had are gone.")
    say("  Entries that were never acknowledged may become part of the state.")
    say("  Stop all other nodes, and never start their directories again: move them away.")
