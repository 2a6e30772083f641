"""Expands coalesced heartbeats, so that the checkers and the trace see the messages of each group."""

from collections.abc import Sequence

from aegis_replication._base.ids import GroupId
from aegis_replication._core.consensus.messages import CoalescedMessage, Heartbeats, Message


def expand(message: CoalescedMessage) -> Sequence[tuple[GroupId, Message]]:
    """Return the appends or replies that `message` stands for, each with its group."""
    if isinstance(message, Heartbeats):
        return [(item.group, item.as_append()) for item in message.items]
    return message.items
