"""Translates between the texts of release 0.11.0 and the statuses, codes and fields that replace them.

No other code acts on the wording of our own errors. The words here are those of 0.11.0, whatever today's messages say.
Delete this module and the bit READS_MARKED_REFUSALS once 0.11.0 is no longer the previous release.
"""

import re
from collections.abc import Iterable

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol import wire

# --- from its nodes


def is_context_too_old(refusal: str) -> bool:
    """Return whether the text of an INVALID reply about an object stands for CONTEXT_TOO_OLD."""
    return refusal.endswith(": read again")


def unknown_fields_in(refusal: str) -> list[str]:
    """Return the paths in the text of an INVALID reply that stands for UNKNOWN_FIELDS; none for another one."""
    return re.findall(r"`([^`]+)`", refusal.partition(" takes no field ")[2])


def is_refused_as_stranger(hello: wire.Hello, node: NodeId) -> bool:
    """Return whether the text in the refusal of `node` stands for REFUSED_AS_STRANGER."""
    return hello.refusal.startswith(f"{node} is not a member")


def broken_rules_in(warnings: Iterable[str]) -> list[str]:
    """Return those of a status's warnings that stand for its `data_faults`."""
    return [text for text in warnings if "the data breaks the rules of shard_by" in text]


# --- to its clients


def without_marked_refusals(replies: bytes) -> bytes:
    """Return joined reply packets, in which INVALID replaces each status that a client of 0.11.0 doesn't know."""
    packets = []
    for packet in wire.split_packets(replies, len(replies))[0]:
        number, status, body = wire.decode_reply(packet)
        if status == wire.UNKNOWN_FIELDS:
            status, body = wire.INVALID, msgspec.msgpack.encode(msgspec.msgpack.decode(body)[0])
        elif status == wire.CONTEXT_TOO_OLD:
            status = wire.INVALID
        packets.append(wire.encode_reply(number, status, body))
    return b"".join(packets)
