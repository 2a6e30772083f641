"""The steps of single hosts, and the checks after them, each computed once.

A host's next state depends only on its state and one event. So equal hosts get one number, each event runs once on a
copy of each host, and the search only combines numbers.
"""

from collections.abc import Hashable
from functools import cache
from typing import Generic, NamedTuple, TypeVar

from tests.exploration.copying import deep_copy
from tests.exploration.host import Host
from tests.exploration.properties import History, View, check
from tests.exploration.scenario import Event

T = TypeVar("T")


class Numbered(list[T], Generic[T]):
    """A list of distinct values, each of which is known by its position."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}

    def number(self, value: T, key: Hashable = None) -> int:
        """Return the position of `value`, which is appended if it is new. If there is a `key`, that is compared."""
        number = self._numbers.setdefault(key or value, len(self))
        if number == len(self):
            self.append(value)
        return number


class Outcome(NamedTuple):
    """The result of one event on one host."""

    host: int
    caused: tuple[int, ...] = ()  # events
    role_changes: tuple[str, ...] = ()
    violation: str = ""


class Transitions:
    """The numbered hosts, events, views and histories of one search."""

    def __init__(self, nodes: str) -> None:
        self._nodes = nodes
        self.hosts = Numbered[Host]()
        self.events = Numbered[Event]()
        self.histories = Numbered[History]()
        self._views = Numbered[View]()
        self.view_of: list[int] = []  # for each host
        self.step = cache(self._step)
        self.judge = cache(self._judge)

    def add_host(self, host: Host) -> int:
        """Return the number of `host`, which must not change any more."""
        view = host.view()
        number = self.hosts.number(host, host.fingerprint())
        if number == len(self.view_of):
            self.view_of.append(self._views.number(view))
        return number

    def _step(self, host: int, event: int, shared_ms: float, is_batched: bool) -> Outcome:
        """Run `event` on a copy of `host`. Any exception is a violation."""
        copy = deep_copy(self.hosts[host])
        try:
            caused, role_changes = copy.run(self.events[event].action, shared_ms, is_batched=is_batched)
            return Outcome(self.add_host(copy), tuple(map(self.events.number, caused)), tuple(role_changes))
        except Exception as error:
            return Outcome(host, violation=f"{type(error).__name__} on {copy.name}: {error}")

    def _judge(self, history: int, before: int, after: int, views: tuple[int, ...]) -> tuple[int, str]:
        """Return the history after one node's view has changed, and the violation, if there is one."""
        named = {name: self._views[view] for name, view in zip(self._nodes, views, strict=True)}
        try:
            new = check(self.histories[history], self._views[before], self._views[after], named)
        except AssertionError as error:
            return history, str(error)
        return self.histories.number(new), ""
