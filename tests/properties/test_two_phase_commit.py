"""Tests that two-phase commit has one outcome despite lost, delayed and duplicated messages and crashes."""

import asyncio
from random import Random

import msgspec
import pytest

from aegis_replication.errors import InvalidArgument, TransactionEnded
from aegis_replication.transaction import (
    AbortRequest,
    CommitRequest,
    ParticipantHandler,
    PrepareRequest,
    PrepareResponse,
    StatusResponse,
    TransactionState,
    TwoPhaseCommit,
    TwoPhaseMessage,
)
from tests.support import variants

NAMES = ("a", "b", "c")


class Site:
    """A participant whose store survives its crashes."""

    def __init__(self, name: str, random: Random) -> None:
        self.name, self.random = name, random
        self.carried_out: list[str] = []
        self.stored: tuple[dict[str, tuple[str, ...]], set[str]] = ({}, set())
        self.crash()

    def crash(self) -> None:
        pending, committed = self.stored
        self.handler = ParticipantHandler(
            self.name,
            validate=lambda request: "not today" if self.random.random() < 0.1 else "",
            commit=self.carried_out.append,
            pending=pending,
            committed=committed,
        )

    def take(self, message: TwoPhaseMessage) -> TwoPhaseMessage | None:
        handler = self.handler
        answer: TwoPhaseMessage | None = None
        match message:
            case PrepareRequest():
                answer = handler.handle_prepare(message)
            case CommitRequest():
                answer = handler.handle_commit(message)
            case AbortRequest():
                answer = handler.handle_abort(message)
            case StatusResponse():
                answer = handler.handle_status(message)
        self.stored = (dict(handler.pending), set(handler.committed))
        return answer


@variants.quick("10")
@pytest.mark.parametrize("seed", range(25))
def test_all_participants_reach_same_outcome_under_faults(seed: int) -> None:
    random = Random(seed)
    sites = {name: Site(name, random) for name in NAMES}
    stored: set[str] = set()  # commits that the coordinators decided
    running = {f"t{n}": TwoPhaseCommit(f"t{n}", dict.fromkeys(NAMES, (f"k{n % 3}",))) for n in range(12)}
    late: list[tuple[str, TwoPhaseMessage]] = []  # to whom, what

    def answer_of(transaction: str) -> TransactionState:
        if transaction in running:
            return running[transaction].state
        return TransactionState.COMMITTED if transaction in stored else TransactionState.ABORTED

    for _ in range(600):
        name, commit = random.choice([*running.items()])
        if random.random() < 0.02:  # the coordinator crashes; what it decided is stored
            state = TransactionState.COMMITTING if name in stored else TransactionState.ABORTING
            running[name] = commit = TwoPhaseCommit(name, dict.fromkeys(NAMES, ()), state=state)
        if random.random() < 0.02:
            random.choice([*sites.values()]).crash()
        if commit.state is TransactionState.PREPARED:
            stored.add(name)
            commit.commit()
        late += commit.messages().items()
        for site in sites.values():
            late += [
                (site.name, StatusResponse(q.transaction, answer_of(q.transaction))) for q in site.handler.questions()
            ]
        for _ in range(min(random.randrange(12), len(late))):
            position = random.randrange(len(late))
            target, message = late[position] if random.random() < 0.3 else late.pop(position)
            answer = sites[target].take(message)
            if answer is not None and random.random() < 0.8:
                running[answer.transaction].take(answer)

    for commit in running.values():  # all is well again: everybody learns everything
        while not commit.state.is_final:
            for target, message in commit.messages().items():
                answer = sites[target].take(message)
                assert answer is not None
                commit.take(answer)
            if commit.state is TransactionState.PREPARED:
                stored.add(commit.transaction)
                commit.commit()
    for site in sites.values():
        for query in site.handler.questions():
            site.take(StatusResponse(query.transaction, answer_of(query.transaction)))
    assert {name for name, commit in running.items() if commit.state is TransactionState.COMMITTED} == stored
    for site in sites.values():
        assert sorted(site.carried_out) == sorted(stored), f"seed {seed}: {site.name}"
        assert not site.handler.locked_keys


def test_prepare_fails_on_key_locked_by_another_transaction() -> None:
    handler = ParticipantHandler("a")
    handler.handle_prepare(PrepareRequest("t1", ("k",)))

    answer = handler.handle_prepare(PrepareRequest("t2", ("j", "k")))

    assert answer == PrepareResponse("t2", "a", False, "'k' is held by another transaction")
    assert handler.locked_keys == {"k"}


def test_commit_requires_prepare_and_forbids_later_abort() -> None:
    commit = TwoPhaseCommit("t", {"a": ("k",)})

    with pytest.raises(InvalidArgument, match="only a prepared one"):
        commit.commit()
    commit.take(PrepareResponse("t", "a", True))
    commit.commit()

    with pytest.raises(TransactionEnded):
        commit.abort()


def test_keys_argument_rejects_single_value_instead_of_list() -> None:
    with pytest.raises(InvalidArgument, match="keys of a = 'order/17' is a single value"):
        TwoPhaseCommit("t", {"a": "order/17"})
    with pytest.raises(InvalidArgument, match="keys of t = 'order/17' is a single value"):
        ParticipantHandler("a", pending={"t": "order/17"})
    with pytest.raises(InvalidArgument, match="list each participant and its keys"):
        TwoPhaseCommit("t", ["a"])  # type: ignore[arg-type]


def test_messages_round_trip_through_json() -> None:
    message = PrepareResponse("t", "a", False, "no")

    assert msgspec.json.decode(msgspec.json.encode(message), type=TwoPhaseMessage) == message


@pytest.mark.parametrize("state", [TransactionState.COMMITTING, TransactionState.ABORTING])
def test_coordinator_decides_only_its_own_transaction(state: TransactionState) -> None:
    coordinator = TwoPhaseCommit("own", {"a": ["x"]}, state=state)
    participant = ParticipantHandler("a", pending={"own": ["x"], "other": ["y"]})

    for question in participant.questions():
        participant.handle_status(coordinator.answer(question))

    assert participant.pending == {"other": ("y",)}


def test_coordinator_continues_from_a_state_that_was_stored_as_text() -> None:
    coordinator = TwoPhaseCommit("t", {"a": []}, state="committing")

    coordinator.take(ParticipantHandler("a").handle_commit(CommitRequest("t")))

    assert coordinator.state is TransactionState.COMMITTED
    with pytest.raises(InvalidArgument, match="give a TransactionState"):
        TwoPhaseCommit("t", {"a": []}, state="done")


@pytest.mark.parametrize("callback", ["validate", "commit", "abort"])
def test_participant_refuses_a_callback_that_it_would_never_await(callback: str) -> None:
    async def work(_: object) -> None: ...

    with pytest.raises(InvalidArgument, match=f"{callback} is async"):
        ParticipantHandler("a", **{callback: work})


@pytest.mark.parametrize(
    ("callback", "handle", "message"),
    [
        ("validate", ParticipantHandler.handle_prepare, PrepareRequest("new", ("y",))),
        ("commit", ParticipantHandler.handle_commit, CommitRequest("t")),
        ("abort", ParticipantHandler.handle_abort, AbortRequest("t")),
    ],
)
def test_callback_that_returns_a_coroutine_leaves_the_participant_unchanged(callback, handle, message) -> None:
    participant = ParticipantHandler("a", pending={"t": ["x"]}, **{callback: lambda each: asyncio.Queue().put(each)})

    with pytest.raises(InvalidArgument, match=f"{callback} returned a coroutine"):
        handle(participant, message)

    assert (participant.pending, participant.committed) == ({"t": ("x",)}, set())


async def test_commit_callback_may_return_a_task() -> None:
    done = asyncio.Queue[str]()
    participant = ParticipantHandler("a", pending={"t": []}, commit=lambda each: asyncio.create_task(done.put(each)))

    participant.handle_commit(CommitRequest("t"))

    assert participant.committed == {await done.get()}


@pytest.mark.parametrize("result", [False, True, 0, 1])
def test_validator_that_returns_a_truth_value_is_refused_and_locks_nothing(result: int) -> None:
    participant = ParticipantHandler("stock", validate=lambda request: result)

    with pytest.raises(InvalidArgument, match=f"validate returned {result}: return a reason"):
        participant.handle_prepare(PrepareRequest("t1", ("teapot",)))

    assert not participant.pending


@pytest.mark.parametrize(("result", "vote"), [(None, True), ("", True), ("sold out", False)])
def test_validator_votes_no_only_with_a_reason(result: str | None, vote: bool) -> None:
    participant = ParticipantHandler("stock", validate=lambda request: result)

    assert participant.handle_prepare(PrepareRequest("t1", ("teapot",))).vote is vote
