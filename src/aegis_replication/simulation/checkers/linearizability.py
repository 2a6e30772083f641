"""A linearizability checker that models each key as a register (Wing and Gong 1993; Lowe 2017).

Linearizability is local: a history is linearizable if each key's part of it is, so keys are checked one by one. Within
a key the search is Lowe's just-in-time one: walk through calls and returns in real-time order and keep every
configuration (state, operations already placed though not yet returned) that explains the answers so far. Equal
configurations are one (the memo). An operation is placed only when some return needs it.
"""

from collections import deque
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

UNKNOWN: Final = "unknown"
"""The result of an operation whose client never learned it: it took effect at any time after its call, or never."""

NEVER_RETURNED: Final = 2**62

SEARCH_STATES_MAX: Final = 4_000
"""The most configurations to try for one return before raising Undecided."""

SEARCH_WORK_MAX: Final = 50_000_000
"""The most configurations to try for one key before raising Undecided."""

SearchState: TypeAlias = tuple[Any, int]


class Operation(msgspec.Struct, frozen=True):
    """One client's request and answer. `called` and `returned` are positions in the run, `result` what it was told."""

    client: str
    key: str
    action: tuple[Any, ...]  # ("get",), ("put", value), ("cas", new, expected), ("increment", by), ("delete",) ...
    called: int
    returned: int = NEVER_RETURNED
    result: Any = UNKNOWN

    def __str__(self) -> str:
        until = "..." if self.returned == NEVER_RETURNED else self.returned
        return f"[{self.called}, {until}] {self.client} {self.action[0]}{self.action[1:]} -> {self.result!r}"


class Anomaly(NamedTuple):
    """Why a history isn't linearizable: no order explains `operation`'s answer together with all before it."""

    key: str
    operation: Operation
    possible: list[Hashable]  # the values that the key could have had just before this answer
    recent: list[Operation]  # what happened to the key around it

    def __str__(self) -> str:
        lines = [f"key {self.key!r}: no order of the requests explains {self.operation}"]
        lines.append(f"  before it the key could have been: {', '.join(map(repr, self.possible[:8]))}")
        lines.extend(f"    {operation}" for operation in self.recent)
        return "\n".join(lines)


class Undecided(Exception):
    """The search exceeded its limits, so it is unknown whether the history is linearizable."""


def apply_to_register(state: Any, action: tuple[Any, ...]) -> tuple[Any, Any]:
    """Apply `action` to a register, and return the new state and the result."""
    match action:
        case ("get",):
            return state, state
        case ("put", value):
            return value, True
        case ("delete",):
            return None, state is not None
        case ("take",):
            return None, state
        case ("clear",):
            return None, True
        case ("cas", new, expected):
            return (new, True) if state == expected else (state, False)
        case ("increment", by):
            try:
                number = int(state or b"0")
            except ValueError:
                return state, "not an integer"
            return b"%d" % (number + by), number + by
    raise AssertionError(f"a register knows no {action[0]!r}")


def check(history: Iterable[Operation]) -> Anomaly | None:
    """Return the first anomaly in key order, or None if the history is linearizable. May raise Undecided."""
    by_key: dict[str, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    for key in sorted(by_key):
        anomaly = check_key(by_key[key])
        if anomaly is not None:
            return anomaly
    return None


def check_key(operations: Sequence[Operation]) -> Anomaly | None:
    """As `check`, for the operations of one key."""
    # Unanswered reads constrain nothing, but unanswered writes may have taken effect.
    operations = [op for op in operations if op.returned != NEVER_RETURNED or op.action[0] != "get"]
    moments = sorted(
        [(op.called, 0, number) for number, op in enumerate(operations)]
        + [(op.returned, 1, number) for number, op in enumerate(operations) if op.returned != NEVER_RETURNED]
    )
    unanswered = sum(1 << number for number, op in enumerate(operations) if op.returned == NEVER_RETURNED)
    open_: list[int] = []  # called, and not yet returned
    # State and the set of open operations that it includes, as bits by operation number.
    configurations: set[SearchState] = {(None, 0)}
    work = 0
    for _, is_return, number in moments:
        if not is_return:
            open_.append(number)
            continue
        following, tried = _linearize_operation(configurations, number, open_, operations, unanswered)
        work += tried
        if work > SEARCH_WORK_MAX:
            raise Undecided(f"key {operations[number].key!r}: more than {SEARCH_WORK_MAX:,} configurations in all")
        if not following:
            return _explain_anomaly(operations, number, configurations)
        open_.remove(number)
        configurations = following
    return None


def _linearize_operation(
    configurations: set[SearchState], wanted: int, open_: list[int], operations: Sequence[Operation], unanswered: int
) -> tuple[set[SearchState], int]:
    """Return all configurations in which `wanted` has taken effect, and the number of configurations tried.

    The bit of `wanted` is cleared in the result, because that operation is no longer open.
    """
    bit = 1 << wanted
    placed: set[SearchState] = set()
    tried = _VisitedStates(unanswered)
    todo = deque(
        configuration for configuration in sorted(configurations, key=_linearized_count) if tried.visit(configuration)
    )
    while todo:
        state, included = todo.popleft()
        if included & bit:
            placed.add((state, included & ~bit))
            continue
        offered: set[tuple[Any, ...]] = set()
        for number in open_:
            if included >> number & 1:
                continue
            operation = operations[number]
            if operation.returned == NEVER_RETURNED:
                if operation.action in offered:
                    continue  # an equal operation that was called earlier subsumes this one
                offered.add(operation.action)
            after, answer = apply_to_register(state, operation.action)
            if operation.returned != NEVER_RETURNED and answer != operation.result:
                continue
            configuration = (after, included | 1 << number)
            if tried.visit(configuration):
                todo.append(configuration)
        if tried.count > SEARCH_STATES_MAX:
            raise Undecided(f"key {operations[wanted].key!r}: more than {SEARCH_STATES_MAX:,} configurations")
    return placed, tried.count


def _linearized_count(configuration: SearchState) -> int:
    return configuration[1].bit_count()


class _VisitedStates:
    """The visited configurations, used to prune repeated and dominated ones.

    An operation that never returns may take effect at any time, so it stays open for ever: n of them could mean 2^n
    configurations. But one that has spent fewer of them can do whatever an otherwise equal one can.
    """

    def __init__(self, unanswered: int) -> None:
        self._unanswered_mask = unanswered
        self._minimal_masks: dict[SearchState, list[int]] = {}
        self.count = 0

    def visit(self, configuration: SearchState) -> bool:
        """Remember `configuration`; False if it is no better than one met before."""
        state, included = configuration
        spent = included & self._unanswered_mask
        least = self._minimal_masks.setdefault((state, included & ~self._unanswered_mask), [])
        if any(less & spent == less for less in least):
            return False
        least.append(spent)
        self.count += 1
        return True


def _explain_anomaly(operations: Sequence[Operation], number: int, configurations: set[SearchState]) -> Anomaly:
    culprit = operations[number]
    possible = sorted({state for state, _ in configurations}, key=repr)
    around = [op for op in operations if op.called <= culprit.returned and op.returned >= culprit.called]
    before = sorted((op for op in operations if op.returned < culprit.called), key=lambda op: op.returned)[-6:]
    return Anomaly(culprit.key, culprit, possible, before + [op for op in around if op is not culprit])
