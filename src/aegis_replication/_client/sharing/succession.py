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

from aegis_replication._client.sharing.sources import Sources, are_own, are_unchanged
from aegis_replication._client.sharing.wishes import SOLE_CLASS, ClassPlace, Code, Wishes


class Description(msgspec.Struct, frozen=True):
    """A node, as it describes itself in an answer or in the launch record."""

    wishes: Wishes
    sources: Sources = {}

    def as_imported(self) -> "Description":
        """Return the description without the classes that the node has failed to import."""
        code = self.wishes.code
        classes = {name: place for name, place in code.classes.items() if place.folder}
        return replace(self, wishes=replace(self.wishes, code=replace(code, classes=classes)))


class Order(msgspec.Struct, frozen=True):
    """The directory and the wishes that a starter passes to the node's process. Other releases write it too."""

    root: str
    wishes: Wishes
    required: tuple[str, ...] = ()  # the classes that it must import; the others may belong to a removed release
    given_ns: int = msgspec.field(default_factory=time.time_ns)
    is_takeover: bool = False  # whether it must also import each other class that its release still has
    owner: tuple[int, int] | None = None  # the user and group that it is to become, if root starts it for them


def will_do(own: Wishes, running: Description) -> bool:
    """Return whether a process with the wishes `own` uses a running node as it is."""
    if not own.is_met_by(running.wishes):
        return False
    return not own.code.outranks(running.wishes.code) or are_own(running.sources)


def is_earlier(own: Wishes, running: Wishes) -> bool:
    """Return whether a process has to make do with a running node if it can't add what that node lacks."""
    return own.opened_ns <= running.opened_ns and not own.code.outranks(running.code)


def orders_for(root: str, own: Wishes, running: Description | None, record: Description | None) -> list[Order]:
    """Return the nodes that a process tries to start in turn; none if it has to make do with the `running` one."""
    recorded = _recorded_code(own, record, running)
    # A process that is later than all others, and finds no node, resets the settings and classes that it omits.
    last = running or (record if record and recorded and record.wishes.opened_ns >= own.opened_ns else None)
    wishes = own if last is None else own.merged(last.wishes)
    code = own.code if running is None else _beside(own.code, running, record)
    orders = [Order(root, replace(wishes, code=code), tuple(own.code.classes), is_takeover=running is not None)]
    if recorded is not None and not code.outranks(recorded):
        # A running node is replaced for this process's classes only if they can be added.
        required = recorded.classes if running is None else recorded.classes | own.code.classes
        following = Order(root, replace(wishes, code=recorded.merged(code)), tuple(required))
        # The recorded code may fail here, for example for lack of an environment variable. Keys can be served without
        # classes, but a `state_machine` can't.
        orders = [following, *orders] if own.code.classes or SOLE_CLASS not in recorded.classes else [following]
    if running is not None and is_earlier(own, running.wishes):
        return [each for each in orders if not running.wishes.code.outranks(each.wishes.code)]
    return orders


def _recorded_code(own: Wishes, record: Description | None, running: Description | None) -> Code | None:
    """Return the recorded code if it is still there, and may serve a process with the wishes `own`."""
    if record is None or own.conflict_with(record.wishes) or not os.path.exists(record.wishes.code.python):
        return None
    code = record.wishes.code
    if SOLE_CLASS in code.classes:  # it is needed in any version. A changed one ranks below that of each process.
        return code if are_unchanged(record.sources) else replace(code, opened_ns=0)
    # An application that no longer has classes must not stay on the last release of this package that ran some.
    is_superseded = running is None and own.opened_ns > code.opened_ns and own.code.package != code.package
    return code if not is_superseded and are_unchanged(record.sources) else None


def _beside(own: Code, running: Description, record: Description | None) -> Code:
    """Return a process's code with the running node's other classes, and with the node's rank if the code is the same.

    Those classes are sought on this process's path. An answer isn't sealed, so it counts only for this process's
    folders.
    """
    theirs, folders = running.wishes.code, own.folders()
    recorded = record.wishes.code.classes if record and folders else {}
    others = {name: ClassPlace(place.spec, "") for name, place in recorded.items() if name in theirs.classes}
    siblings = {name: place for name, place in theirs.classes.items() if place.folder in folders}
    is_alike = own.package == theirs.package and theirs.folders() <= folders and bool(siblings) == bool(folders)
    is_same = is_alike and are_own(running.sources)
    opened_ns = max(own.opened_ns, theirs.opened_ns) if is_same else own.opened_ns
    return replace(own, classes=others | siblings | own.classes, opened_ns=opened_ns)
