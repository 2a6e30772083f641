"""The description of one search: a group, a scripted prefix, and a budget of deviations."""

from typing import Any

import msgspec


class Action(msgspec.Struct, frozen=True, gc=False):
    """A call of a method of `Host`."""

    name: str
    arguments: tuple[Any, ...] = ()


class Event(msgspec.Struct, frozen=True, gc=False):
    """An action of the node `target`. It is a message if another node is its `source`."""

    source: str
    target: str
    action: Action


class Step(msgspec.Struct, frozen=True, gc=False):
    """An action of a prefix. All events that it causes happen in order, unless they are lost."""

    node: str
    action: Action
    lost: str = ""  # a regular expression, which is searched in "SOURCE>TARGET ACTION ARGUMENTS" of each event


class Scenario(msgspec.Struct, frozen=True, gc=False):
    """A group, its prefix, and the deviations that may follow.

    Without a deviation, messages and flushes happen in the order of their causes. The deviations are these actions of
    `Host`: timeout, heartbeat, crash, tear, disconnect, propose, read, transfer, change and snapshot. There are also:

    - delay: a message or a flush happens at any later time, or never.
    - duplicate: a message arrives, and a copy of it is delayed.
    - cut: a node loses all its messages, until it is reconnected.
    - batch: a node takes its output only after further events.
    - echo: a message of the prefix arrives, late or again.
    """

    prefix: tuple[Step, ...]
    budget: str  # the deviations, separated by spaces. Each may happen as often as it is listed
    deviations_max: int | None = None  # how many of them may happen in all
    is_any_order: bool = False  # whether every message and flush is delayed, at no cost
    nodes: str = "abc"  # each letter is a name
    founders: str = "abc"
    changes: tuple[tuple[Any, ...], ...] = ()  # the choices of arguments for `Host.change`
    settings: dict[str, Any] = {}  # of RaftConfig
    has_incarnations: bool = False
    # Whether each node's clock catches up with the latest before each action. Leases rely on the rates of clocks.
    shares_clock: bool = False
