"""A breadth-first search of all that can happen to a small group of real `Raft` objects, within a budget."""

import re
from collections import deque
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from tests.exploration.host import Host
from tests.exploration.properties import History
from tests.exploration.scenario import Action, Event, Scenario, Step
from tests.exploration.transitions import Outcome, Transitions
from tests.exploration.wording import as_route, as_sentence

STATES_MAX = 10_000_000  # above the largest search of the tests

Budget = tuple[str, ...]  # the deviations that may still happen

# How an event takes place, as a trace says it. A move with other words doesn't perform its event.
_PLAINLY, _DUPLICATED, _BATCHED = "", "a copy is delayed, and ", "amid a turn, "


class World(msgspec.Struct, frozen=True, gc=False):
    """A state of the search. Hosts, events and the history are given by their numbers in `Transitions`."""

    hosts: tuple[int, ...]
    history: int
    budget: Budget
    due: tuple[int, ...] = ()  # the events that happen next, in this order
    delayed: tuple[int, ...] = ()  # the events that can happen at any time, sorted
    cut_off: str = ""  # the node whose messages are lost
    violation: str = ""


# How an event takes place, the event, and the world after it, which is None if nothing has changed.
Move = tuple[str, int, World | None]


class Result(NamedTuple):
    """The result of a search."""

    states: int
    is_complete: bool  # whether every state within the budget was visited
    trace: list[str]  # a shortest way from the prefix to a violation, which is its last line; empty if there is none


class Explorer:
    """The search of one scenario."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._transitions = Transitions(scenario.nodes)
        self._events = self._transitions.events
        self._echoes: list[int] = []  # the messages of the prefix
        self._is_any_order = False  # the prefix always runs in order
        self._inputs = cache(self._find_inputs)
        self._spend = cache(self._find_remainder)

    def explore(self, states_max: int = STATES_MAX) -> Result:
        """Visit all states, until a property fails or there are `states_max` of them."""
        first = self._run_prefix()
        if first.violation:
            return Result(1, False, [f"in the prefix: {first.violation}"])
        # To save memory, a visited world is kept only as its hash, with that of the world from which it was reached.
        parents: dict[int, int | None] = {hash(first): None}
        frontier = deque([first])
        while frontier and len(parents) < states_max:
            world = frontier.popleft()
            parent = hash(world)
            for _, _, successor in self._moves(world):
                if successor and (key := hash(successor)) not in parents:
                    parents[key] = parent
                    if successor.violation:
                        return Result(len(parents), False, self._trace(first, successor, parents))
                    frontier.append(successor)
        return Result(len(parents), not frontier, [])

    # --- the prefix ---

    def _run_prefix(self) -> World:
        """Start the hosts, and return the world after the prefix."""
        scenario, transitions = self._scenario, self._transitions
        hosts = tuple(transitions.add_host(Host(name, scenario)) for name in scenario.nodes)
        world = World(hosts, transitions.histories.number(History()), tuple(scenario.budget.split()))
        for step in (*(Step(name, Action("end_turn")) for name in scenario.nodes), *scenario.prefix):
            if not world.violation:
                world = self._run_step(world, step)
        self._is_any_order = scenario.is_any_order
        return world

    def _run_step(self, world: World, step: Step) -> World:
        """Return the world after a step of the prefix, and after all events that it causes."""
        action = step.action
        if action.name == "wipe":  # the last committed entry has added the node again
            action = Action("wipe", (self._transitions.histories[world.history].committed[-1].id,))
        after = self._after(world, self._events.number(Event(step.node, step.node, action)))
        assert after or action.name == "end_turn", f"the prefix is outdated: {action} does nothing to {step.node}"
        world = after or world
        while world.due and not world.violation:
            number, world = world.due[0], replace(world, due=world.due[1:])
            event = self._events[number]
            if event.source != event.target:
                self._echoes.append(number)
            if not (step.lost and re.search(step.lost, as_route(event))):
                world = self._after(world, number) or world
        return world

    # --- the moves from a world ---

    def _moves(self, world: World) -> Iterator[Move]:
        """Yield all that can happen next."""
        if world.due:
            number, rest = world.due[0], replace(world, due=world.due[1:])
            event = self._events[number]
            ends = (event.source, event.target) if event.source != event.target else ()
            if world.cut_off in ends:
                yield "lost: ", number, rest
                yield f"{world.cut_off} is reconnected; next: ", number, replace(world, cut_off="")
                return
            yield from self._obstructions(rest, number, ends)
            yield _PLAINLY, number, self._after(rest, number) or rest
            yield from self._irregular_deliveries(rest, number)
        for position, number in enumerate(world.delayed):
            rest = replace(world, delayed=world.delayed[:position] + world.delayed[position + 1 :])
            yield _PLAINLY, number, self._after(rest, number)
            yield from self._irregular_deliveries(rest, number)
        if world.budget:
            for node in self._scenario.nodes:
                for number, budget in self._inputs(node, world.budget, world.history):
                    yield _PLAINLY, number, self._after(replace(world, budget=budget), number)

    def _obstructions(self, world: World, event: int, ends: tuple[str, ...]) -> Iterator[Move]:
        """Yield the deviations that lose or delay an event, which has been taken out of `world`."""
        if "cut" in world.budget:
            budget = self._spend(world.budget, "cut")
            for end in ends:
                yield f"{end} is cut off; lost: ", event, replace(world, cut_off=end, budget=budget)
        if "delay" in world.budget:
            yield "delayed: ", event, self._with_delayed(world, event, "delay")

    def _irregular_deliveries(self, world: World, event: int) -> Iterator[Move]:
        """Yield the deviations that duplicate or batch an event, which has been taken out of `world`."""
        if "duplicate" in world.budget and self._events[event].action.name == "receive":
            yield _DUPLICATED, event, self._after(self._with_delayed(world, event, "duplicate"), event)
        if "batch" in world.budget:
            budget = self._spend(world.budget, "batch")
            yield _BATCHED, event, self._after(replace(world, budget=budget), event, is_batched=True)

    def _with_delayed(self, world: World, event: int, deviation: str) -> World:
        delayed = tuple(sorted({*world.delayed, event}))
        return replace(world, delayed=delayed, budget=self._spend(world.budget, deviation))

    def _find_inputs(self, node: str, budget: Budget, history: int) -> list[tuple[int, Budget]]:
        """Return the events that timers, clients, faults and echoes can cause on `node`, and the budget after each."""
        peers = [each for each in self._scenario.nodes if each != node]
        actions = [
            *map(Action, ("timeout", "heartbeat", "crash", "tear", "propose", "snapshot")),
            Action("read", (budget.count("read"), self._transitions.histories[history].acknowledged)),
            *(Action(name, (peer,)) for name in ("transfer", "disconnect") for peer in peers),
            *(Action("change", arguments) for arguments in self._scenario.changes),
        ]
        deviations = {self._events.number(Event(node, node, action)): action.name for action in actions}
        deviations |= {event: "echo" for event in self._echoes if self._events[event].target == node}
        return [(event, self._spend(budget, each)) for event, each in deviations.items() if each in budget]

    def _find_remainder(self, budget: Budget, deviation: str) -> Budget:
        """Return what is left of `budget` after `deviation`."""
        position = budget.index(deviation)
        remainder = budget[:position] + budget[position + 1 :]
        spent = len(self._scenario.budget.split()) - len(remainder)
        return () if spent == self._scenario.deviations_max else remainder

    # --- one event ---

    def _after(self, world: World, event: int, *, is_batched: bool = False) -> World | None:
        """Return the world after `event`, or None if that has no effect."""
        position = self._scenario.nodes.index(self._events[event].target)
        old = world.hosts[position]
        new, caused, _, violation = self._outcome(world, old, event, is_batched)
        if new == old and not (caused or violation):
            return None
        hosts = (*world.hosts[:position], new, *world.hosts[position + 1 :])
        history, view_of = world.history, self._transitions.view_of
        if view_of[new] != view_of[old]:
            views = tuple([view_of[each] for each in hosts])
            history, violation = self._transitions.judge(history, view_of[old], view_of[new], views)
        due, delayed = world.due, world.delayed
        if not self._is_any_order:
            due += caused
        elif caused:
            delayed = tuple(sorted({*delayed, *caused}))
        return World(hosts, history, world.budget, due, delayed, world.cut_off, violation)

    def _outcome(self, world: World, host: int, event: int, is_batched: bool) -> Outcome:
        hosts = self._transitions.hosts
        shared_ms = max(hosts[each].core.now_ms for each in world.hosts) if self._scenario.shares_clock else 0.0
        return self._transitions.step(host, event, shared_ms, is_batched)

    # --- the trace ---

    def _trace(self, world: World, last: World, parents: dict[int, int | None]) -> list[str]:
        """Return the moves from `world` to `last` in words, and then the violation."""
        path, key = [], hash(last)
        while parents[key] is not None:
            path.append(key)
            key = parents[key]
        lines = []
        for key in reversed(path):
            how, number, successor = next((*move, after) for *move, after in self._moves(world) if hash(after) == key)
            event, role_changes = self._events[number], ()
            if how in (_PLAINLY, _DUPLICATED):
                host = world.hosts[self._scenario.nodes.index(event.target)]
                role_changes = self._outcome(world, host, number, is_batched=False).role_changes
            lines.append(" -> ".join([how + as_sentence(event), *role_changes]))
            world = successor
        return [*lines, last.violation]
