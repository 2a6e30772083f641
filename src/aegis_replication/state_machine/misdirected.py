"""Explanations for callers whose command or query reaches a cluster that replicates something else."""

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from aegis_replication.errors import UNDECODABLE
from aegis_replication.state_machine.message import KeyedCall, OwnCall, ShardCall

KEYS_AND_VALUES: Final = "key-value"
"""The kind of the machine that holds keys and values."""

_ENVELOPE_TAGS: Final = tuple(each.__struct_config__.tag for each in (OwnCall, KeyedCall, ShardCall))


def explain_own_machine(kind: str) -> str:
    """Explain that a request about keys or classes has reached a program's own machine of `kind`."""
    return (
        f"this cluster replicates {kind or 'a state machine'}; it has no keys and values: send it its own commands "
        "and queries, by db.call(command) and db.query(query)"
    )


def explain_no_own_machine(kind: str) -> str:
    """Explain that a call for a program's own machine has reached a machine of `kind`."""
    return (
        f"this cluster replicates {'keys and values' if kind == KEYS_AND_VALUES else kind}, and no machine that takes "
        "structs: start its nodes with --state-machine or state_machine=, or check the address"
    )


def misdirected(asked: bytes, known: Iterable[Any], kind: str) -> str:
    """Explain why a machine of `kind`, which reads the messages `known`, can't have the command or query `asked`.

    Returns "" if the machine has it, or if `asked` is malformed, so that nothing can be said.
    """
    try:
        tag = tag_of(asked)
    except UNDECODABLE:
        return ""
    if kind == KEYS_AND_VALUES and _holds_own_calls(asked):
        return explain_no_own_machine(kind)
    if tag in [each.__struct_config__.tag for each in known]:
        return ""
    if tag in _ENVELOPE_TAGS:
        return explain_no_own_machine(kind)
    if kind == KEYS_AND_VALUES:
        if not isinstance(tag, str):
            return ""
        return (
            f"this cluster holds keys and values, and no class that has {tag!r}: start its nodes with that class among "
            "their `machines`, or use put() and get()"
        )
    if isinstance(tag, int):
        return f"this cluster replicates {kind}; it has no keys and values: call what {kind} has, by db.machine({kind})"
    if isinstance(tag, str):
        return (
            f"this cluster replicates {kind}, which has no {tag!r}: ask it with the class that its nodes run, and "
            "update the nodes before their callers"
        )
    return ""


def _holds_own_calls(asked: bytes) -> bool:
    """Return whether an encoded message is a Batch of OwnCalls, or the Prepare or Commit of one."""
    match msgspec.msgpack.decode(asked):
        case [_, [[tag, _], *_], *_] | [_, bytes(), [_, [[tag, _], *_], *_], *_]:
            return tag in _ENVELOPE_TAGS
    return False


def tag_of(asked: bytes) -> Any:
    """Return the tag of an encoded message; for a call of a user's class in any form, the name of its method."""
    match msgspec.msgpack.decode(asked):
        case ["*", bytes(call)]:  # a SoleCall
            named = msgspec.msgpack.decode(call)
            return named.get("") if isinstance(named, dict) else None
        case [tag, *_] | {"": tag}:
            return tag
    return None
