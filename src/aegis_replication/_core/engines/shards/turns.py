"""The turns in which a node's engines split: one at a time, from the copy to the end of the pruning.

Hash shards fill up together, and orders pile up behind an obstacle. Side by side, their copies and their pruning would
share the disk, and each pause would last as long as all of them. Only automatic splits wait for their turn: a requested
one begins without it (`engine_splitter`), and then keeps the automatic ones waiting like any other.

An order waits only for splits that have begun and for older orders, so there is no cycle. Each of those keeps others
waiting for a limited time, so one that is stuck for an unknown cause starves none.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from aegis_replication._base.ids import GroupId

ORDER_TURN_MS: Final = 10_000.0
SPLIT_TURN_MS: Final = 120_000.0


class SplitTurn:
    """The place of one replica's split among those of its node."""

    def __init__(self) -> None:
        self.obstacle = ""  # names the split for which this one waits
        self.until_ms: float | None = None  # when it stops keeping others waiting; None: it has no turn


class Candidate(NamedTuple):
    """A split that is ordered or under way."""

    shard: GroupId
    turn: SplitTurn
    has_begun: bool
    is_blocked: bool  # by something other than its turn
    now_ms: float
    is_copying: bool = False  # whether its early copy is being written, so that its turn doesn't run out


def assign_turns(candidates: Iterable[Candidate]) -> None:
    """Update the turns of a node's splits. Those that have begun must come first, and then the oldest orders."""
    earlier: list[GroupId] = []
    holders: list[GroupId] = []
    for shard, turn, has_begun, is_blocked, now_ms, is_copying in candidates:
        ahead = earlier if is_blocked else holders  # a shared obstacle may end before the next call
        must_wait = ahead and not has_begun
        turn.obstacle = f"shard {ahead[0]} comes first, because a node splits one shard at a time" if must_wait else ""
        earlier.append(shard)
        if is_blocked or turn.obstacle:
            turn.until_ms = None
            continue
        if turn.until_ms is None or is_copying:
            turn.until_ms = now_ms + (SPLIT_TURN_MS if has_begun else ORDER_TURN_MS)
        if now_ms < turn.until_ms:
            holders.append(shard)
