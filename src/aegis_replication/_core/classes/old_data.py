"""A replica's part in logged calls, which entry formats before FORMAT_EFFECTS (9) have in place of effects.

None is written any more. Once its group has switched, each replica discards them from its log.
"""

from itertools import takewhile

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.replica.replica import Replica
from aegis_replication._keys.instances.state import Instances
from aegis_replication.log import FORMAT_EFFECTS, Kind


def find_last_call(replica: Replica) -> LogIndex:
    """Return the last entry that may hold a call, and that `discard_calls` hasn't named yet; 0 if there is none."""
    log = replica.raft.log
    # The formats of entries never fall, so the older ones are the first in the log.
    older = takewhile(lambda entry: entry.format < FORMAT_EFFECTS, map(log.get, range(log.first, log.last_index + 1)))
    last = max((entry.index for entry in older if entry.kind == Kind.COMMANDS), default=0)
    return last if last > replica.snapshots.unwanted else 0


def discard_calls(replica: Replica, instances: Instances, last: LogIndex) -> bool:
    """Replace the calls up to entry `last` by a snapshot, so that no later class runs them. False: try again later."""
    snapshots = replica.snapshots
    if replica.commands.applied < last or snapshots.is_saving:
        return False
    if instances.old_data.has_run or snapshots.newest is not None:
        snapshots.discard_for_good(last)
    return True
