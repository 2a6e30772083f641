"""A linearizability checker that models each key as a register (Wing and Gong 1993; Lowe 2017).

Linearizability is local: a history is linearizable if each key's part of it is, so keys are checked one by one. Within
a key the search is Lowe's just-in-time one: walk through calls and returns in real-time order and keep every
configuration (state, operations already placed though not yet returned) that explains the answers so far. Equal
configurations are one (the memo). An operation is placed only when some return needs it.
"""

from bisect import bisect_left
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
    return next(filter(None, (check_key(by_key[key]) for key in sorted(by_key))), None)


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


def check_in_log_order(placed: Iterable[tuple[int, Operation]], reads: Iterable[Operation]) -> Anomaly | None:
    """Return an anomaly of the history in log order, or None. `placed` are pairs of a position and a write.

    The machine executes commands in log order, so no other order can be right. This one must respect real time, and
    every read must fit between two writes.
    """
    writes_by_key: dict[str, list[tuple[int, Operation]]] = {}
    for write in placed:
        writes_by_key.setdefault(write[1].key, []).append(write)
    reads_by_key: dict[str, list[Operation]] = {}
    for read in reads:
        reads_by_key.setdefault(read.key, []).append(read)
    for key in sorted(writes_by_key.keys() | reads_by_key.keys()):
        writes = [write for _, write in sorted(writes_by_key.get(key, []), key=lambda each: each[0])]
        if anomaly := _check_key_in_order(key, writes, sorted(reads_by_key.get(key, []), key=lambda read: read.called)):
            return anomaly
    return None


def _check_key_in_order(key: str, writes: list[Operation], reads: Sequence[Operation]) -> Anomaly | None:
    states: list[Any] = [None]  # the key's value before the first write, after it, ...
    latest_call = 0
    for position, write in enumerate(writes):
        state, answer = apply_to_register(states[-1], write.action)
        # A write violates real-time order if it returned before an earlier write in the log was called.
        if write.returned < latest_call or (write.returned != NEVER_RETURNED and answer != write.result):
            return Anomaly(key, write, states[-1:], writes[max(0, position - 6) : position])
        latest_call = max(latest_call, write.called)
        states.append(state)
    return _place_reads(key, writes, states, reads)


def _place_reads(key: str, writes: list[Operation], states: list[Any], reads: Sequence[Operation]) -> Anomaly | None:
    """Give each read, in the order of their calls, the earliest place that real time and its answer allow."""
    returns = sorted((write.returned, position) for position, write in enumerate(writes))
    over = [returned for returned, _ in returns]
    furthest = [0]  # by number of returned writes: the length of the log prefix that a read must follow
    for _, position in returns:
        furthest.append(max(furthest[-1], position + 1))
    ended: list[tuple[int, int]] = []  # (returned, place) of reads, with rising places as far as it matters
    for read in reads:
        low = furthest[bisect_left(over, read.called)]
        low = max([low, *(place for returned, place in ended if returned < read.called)])
        place = low
        while place <= len(writes) and (place == low or writes[place - 1].called < read.returned):
            if states[place] == read.result:
                break
            place += 1
        else:
            return Anomaly(key, read, states[low : place + 1], writes[max(0, low - 6) : place])
        ended.append((read.returned, place))
    return None
