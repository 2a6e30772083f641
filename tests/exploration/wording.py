"""Events in words, for traces and for the patterns of prefixes."""

from typing import Any

import msgspec

from aegis_replication.log import NOTHING, Entry, EntryId, SnapshotMeta
from tests.exploration.scenario import Event

# What a node does in each action of `Host`. The numbers stand for its arguments.
_PREDICATES = {
    "crash": "crashes, and restarts from what it has flushed",
    "tear": "crashes when only the last entry of a write is missing, and restarts",
    "disconnect": "loses its connection to {0}",
    "timeout": "lets an election timeout pass",
    "heartbeat": "lets a heartbeat interval pass",
    "end_turn": "takes its output",
    "receive": "receives {1} from {0}",
    "accept": "accepts a connection from {0}",
    "learn_of_log": "learns whether {0} holds entries: {1}",
    "flush": "finishes its oldest write",
    "snapshot": "saves a snapshot, and compacts its log",
    "install": "installs the leader's snapshot",
    "propose": "takes a proposal",
    "read": "begins a read, after entry {1} was acknowledged",
    "transfer": "is asked to hand over to {0}",
    "change": "is asked for {0}",
}


def as_sentence(event: Event) -> str:
    """Return an event as a trace shows it."""
    return f"{event.target} {_PREDICATES[event.action.name].format(*map(_describe, event.action.arguments))}"


def as_route(event: Event) -> str:
    """Return an event in the form that `Step.lost` is searched in."""
    return f"{event.source}>{event.target} {event.action.name} {_describe(event.action.arguments)}"


def _describe(value: Any) -> str:
    """Return a message or an argument in few words. An entry is named by its term and index."""
    if isinstance(value, Entry | EntryId | SnapshotMeta):
        return f"{value.term}:{value.index}"
    if isinstance(value, msgspec.Struct):
        fields = [(name, each) for name, each in msgspec.structs.asdict(value).items() if each and each != NOTHING]
        words = [name if each is True else f"{name} {_describe(each)}" for name, each in fields if name != "data"]
        return f"{type(value).__name__}({', '.join(words)})"
    return " ".join(map(_describe, value)) if isinstance(value, tuple) else str(value)
