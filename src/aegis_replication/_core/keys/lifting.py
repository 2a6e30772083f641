"""The revision lift, which keeps a restored or recovered group from issuing a version twice.

Restore and recovery lose writes whose versions clients may still hold, so both set `Configuration.needs_lift`. While
that flag is set, a leader proposes no client command. The leader appends a Lift to Unix time in microseconds, and then
a configuration without the flag. If only the Lift survives a crash, the next leader lifts again.

After the repair of a replica whose state has differed, a leader appends only the Lift, in order to end all watches.

A group issues less than one version a microsecond, so its revision never overtakes the clock. The time is read when the
group starts, not during the restore, since directories may be restored long before they are used. If the clock is
behind the revision, the revision instead jumps by more than the number of writes that can have been lost.
"""

from typing import Final

from aegis_replication._core.replica.replica import Replica
from aegis_replication.state_machine.commands import NO_SESSION, Lift, encode_command
from aegis_replication.state_machine.limits import REVISION_HIGHEST

_INFLATED_REVISION: Final = 2**53
"""Only merges in entry format 6 yield a higher revision. The clock can't reach it, so its reading is added instead."""

_JUMP_MIN: Final = 2**40
"""The least jump while the clock is behind. The clock adds up to as much again, so two restores of a backup differ."""


def propose_lift(replica: Replica, revision: int) -> None:
    """Append the Lift for a machine that is at `revision`."""
    lifted = replica.wall_ms * 1_000
    if revision > _INFLATED_REVISION:
        lifted = min(revision + lifted, REVISION_HIGHEST - _INFLATED_REVISION)
    elif lifted <= revision:
        lifted = revision + _JUMP_MIN + lifted % _JUMP_MIN
    replica.commands.propose_exclusive(encode_command(NO_SESSION, 0, 0, Lift(lifted)), replica.now_ms, replica.wall_ms)
