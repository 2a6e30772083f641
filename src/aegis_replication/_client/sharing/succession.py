"""The rule that decides whether a process replaces a shared directory's node, and by which.

The node runs the code of the process that has opened the directory last, with the settings and classes of all. A
process without classes doesn't displace code with classes. So a process replaces the node only if it is later and has
other code, or if it needs something that the node lacks. No earlier process puts its code in place of later code,
so processes never take turns.
"""

import os
import time

import msgspec
from msgspec.structs import replace

from aegis_replication._client.sharing.sources import Sources, are_unchanged
from aegis_replication._client.sharing.wishes import Code, Wishes


class Description(msgspec.Struct, frozen=True):
    """A node, as it describes itself in an answer or in the launch record."""

    wishes: Wishes
    sources: Sources = {}


class Order(msgspec.Struct, frozen=True):
    """What a starter passes to the node's process. Starters of other releases write it too."""

    root: str
    wishes: Wishes
    required: tuple[str, ...] = ()  # the classes that it must import; the others may belong to a removed release
    given_ns: int = msgspec.field(default_factory=time.time_ns)
    owner: tuple[int, int] | None = None  # the user and group that it is to become, if root starts it for them


def will_do(own: Wishes, running: Description) -> bool:
    """Return whether a process with the wishes `own` uses a running node as it is."""
    if not own.is_met_by(running.wishes):
        return False
    return not own.code.outranks(running.wishes.code) or are_unchanged(running.sources)


def orders_for(root: str, own: Wishes, running: Description | None, record: Description | None) -> list[Order]:
    """Return the nodes that a process tries to start in turn; none if it has to make do with the `running` one."""
    if record is not None and not _may_follow(own, record, is_running=running is not None):
        record = None
    # A process that is later than all others, and finds no node, resets the settings that it omits.
    last = running or (record if record is not None and record.wishes.opened_ns >= own.opened_ns else None)
    wishes = own if last is None else own.merged(last.wishes)
    code = own.code if running is None else _beside(own.code, running)
    choices = [(code, own.code)]  # each with the code whose classes are required
    if record is not None:
        recorded = record.wishes.code
        # The recorded code may fail here, for example because this process lacks an environment variable.
        is_later = recorded.outranks(code)
        choices = [(code.merged(recorded), recorded), *choices] if is_later else [(code.merged(recorded), own.code)]
    # The latest process gets its settings even if it can't start the others' classes. They then add those again.
    if running is not None and own.opened_ns <= running.wishes.opened_ns:
        choices = [choice for choice in choices if not running.wishes.code.outranks(choice[0])]
    return [Order(root, replace(wishes, code=each), tuple(required.classes)) for each, required in choices]


def _may_follow(own: Wishes, record: Description, *, is_running: bool) -> bool:
    """Return whether the recorded code is still there, and may serve a process with the wishes `own`."""
    code = record.wishes.code
    # Otherwise an application that no longer has classes would stay on the last release that had some.
    is_superseded = not (is_running or own.code.classes) and own.opened_ns > code.opened_ns
    if (is_superseded and own.code.package != code.package) or own.conflict_with(record.wishes):
        return False
    return os.path.exists(code.python) and are_unchanged(record.sources)


def _beside(own: Code, running: Description) -> Code:
    """Return a process's code with what it shares with a running node, for the case that no record says that.

    An answer isn't sealed, so no path is taken from it.
    """
    theirs, folders = running.wishes.code, own.folders()
    siblings = {name: place for name, place in theirs.classes.items() if place.folder in folders}
    is_same = own.package == theirs.package and theirs.folders() <= folders and are_unchanged(running.sources)
    opened_ns = max(own.opened_ns, theirs.opened_ns) if is_same else own.opened_ns
    return replace(own, classes=siblings | own.classes, opened_ns=opened_ns)
