"""Founding: a node whose directory is new begins no cluster while another member of that cluster holds entries of it.

Raft counts on disks that forget nothing. If a majority of the founders' disks is lost, or the wrong ones are mounted,
the founders find nothing, and would elect one another once more, beside what the others still hold. So a founder asks
the others first. One that was told of no others listens instead: members of an earlier cluster go on calling the
address at which they knew it.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from aegis_replication._base.ids import LogIndex, NodeId

PATIENCE: Final = 10.0
"""How many maximum election timeouts a founder waits for those whom it can't reach."""


class Bootstrap:
    """What the others have told a node that started with a new directory; the same for all of its groups."""

    __slots__ = (
        "_heard",
        "_is_founder",
        "_ticked_ms",
        "_until_ms",
        "_waiting",
        "holders",
        "is_alone",
        "is_over",
        "is_refused",
    )

    def __init__(self, others: Iterable[NodeId], until_ms: float, *, is_alone: bool = False) -> None:
        """Begin to ask `others`, the founders beside this node.

        There are none if this node is to be added to a cluster, or if it `is_alone`: a founder that was told of no
        others. At `until_ms` it stops waiting for founders that don't answer or, alone, for members that call.
        """
        # Founders that haven't said yet whether their directory is new, too.
        self._waiting = set(others)
        self._until_ms = until_ms
        self._ticked_ms = inf  # when `tick` was called last
        # Nodes that have said it: only their first word counts.
        self._heard: set[NodeId] = set()
        self.is_alone = is_alone
        self._is_founder = is_alone or bool(self._waiting)
        # Nodes that hold entries of this cluster: it began without this node, or before this directory was made.
        self.holders: set[NodeId] = set()
        # Whether this node has taken entries from a leader, or made some. Then it is a member like any other.
        self.is_over = False
        # Whether a member has refused this node: it knows another directory under this name, or no such member.
        self.is_refused = False

    def tick(self, now_ms: float, longest_ms: float) -> None:
        """Let time pass. Of a step longer than `longest_ms` the rest doesn't count: this process was busy, and deaf."""
        self._until_ms += max(0.0, now_ms - self._ticked_ms - longest_ms)
        self._ticked_ms = now_ms

    def note_log(self, node: NodeId, has_log: bool) -> None:
        """Note whether `node`, a founder or any other that calls, holds entries of this cluster.

        Only its first word counts: later on it may hold what was founded meanwhile.
        """
        if self.is_over or not self._is_founder or node in self._heard:
            return
        self._heard.add(node)
        self._waiting.discard(node)
        if has_log:
            self.holders.add(node)

    @property
    def refusal(self) -> str:
        """Why this node will begin nothing, for people; "" when it may, or waits to hear from the others."""
        if self.is_over or not self.holders:
            return ""
        return (
            f"its directory is new, and {', '.join(sorted(self.holders))} held entries of this cluster already: it "
            "begins nothing and waits for their leader. If its own directory was lost, remove the node and add it "
            "again; if the wrong one is mounted, stop the node and mount the right one"
        )

    def may_begin(self, now_ms: float) -> bool:
        """Whether this node may stand for the first election, or vote in it."""
        return self.is_over or (not self.holders and self.has_asked(now_ms))

    def has_asked(self, now_ms: float) -> bool:
        """Whether all others have said what they hold, or had the time to."""
        return now_ms >= self._until_ms or not (self._waiting or self.is_alone)

    def may_elect(self, last_index: LogIndex, now_ms: float, *, is_known: bool) -> bool:
        """Whether this node may help to elect a node whose log ends at `last_index`, itself or another.

        `is_known` says that the configuration which this node holds names its very directory. A node that isn't known
        and was refused may have lost a directory, and with it votes and entries that others count on. A node that was
        only late at the first start is refused by nobody.
        """
        if self.is_refused and not is_known:
            return False
        return self.may_begin(now_ms) or (last_index > 1 and self.has_asked(now_ms))
