"""An exception from a signal handler leaves nothing held while a blocking `with` statement waits to enter or leave."""

import gc
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import Any
from unittest.mock import patch

import pytest

from aegis_replication import sync
from aegis_replication._base.loop_thread import _Job
from tests.support import variants
from tests.support.interruptions import DROPS_COROUTINES, Interrupted, interrupted_at

# An interruption may drop a coroutine before it has been handed to the event loop.
pytestmark = DROPS_COROUTINES


@pytest.fixture
def db() -> Iterator[sync.Client]:
    with sync.open(timeout=60) as client:
        yield client


def interrupt_everywhere(statement: Callable[[], None]) -> Iterator[Interrupted]:
    """Interrupt `statement` at the start and the end of each wait in turn, and yield the error with its frames."""
    wait = _Job.wait

    def interrupted_wait(job: _Job[Any]) -> None:
        if next(points) == point:
            raise Interrupted
        wait(job)
        if next(points) == point:
            raise Interrupted

    for point in count():
        points = count()
        try:
            with patch.object(_Job, "wait", interrupted_wait):
                statement()
        except Interrupted as error:
            yield error
        else:
            assert point >= 4
            return


@variants.quick("False")
@pytest.mark.parametrize("is_shared", [False, True])
def test_interrupted_lock_is_released(db: sync.Client, is_shared: bool) -> None:
    shared = db.lock("job", ttl=600)

    def statement() -> None:
        with shared if is_shared else db.lock("job", ttl=600):
            pass

    for _error in interrupt_everywhere(statement):
        with shared if is_shared else db.lock("job", timeout=60):
            pass
    assert db.count() == 0


@pytest.mark.long
def test_interrupted_lease_is_not_renewed(db: sync.Client) -> None:
    def statement() -> None:
        with db.lease(600) as lease:
            db.put("locks/{job}/holder/0", "", lease=lease)

    for _error in interrupt_everywhere(statement):
        with db.lock("job", timeout=60):
            pass
    assert not any(each.validity.is_valid(0) for kept in db._inner._renewals._kept.values() for each in kept)


def test_lock_entered_by_an_explicit_call_stays_held(db: sync.Client) -> None:
    lock = db.lock("job")
    assert hasattr(lock, "__exit__")
    held = lock.__enter__()

    with pytest.raises(sync.NotAcquired), db.lock("job", timeout=0.05):
        pass

    assert held.is_valid
    lock.__exit__(None, None, None)
    assert not held.is_valid


def test_context_manager_releases_its_own_semaphore_slot_from_any_thread(db: sync.Client) -> None:
    semaphore = db.semaphore("pool", 2)

    @contextmanager
    def request() -> Iterator[Any]:
        with semaphore as held:
            yield held

    first, second = request(), request()
    with ThreadPoolExecutor(1) as pool:
        theirs, ours = pool.submit(first.__enter__).result(), second.__enter__()
        first.__exit__(None, None, None)
        assert (theirs.is_valid, ours.is_valid) == (False, True)
        pool.submit(second.__exit__, None, None, None).result()

    assert db.count(prefix="locks/{pool}/holder/") == 0


def test_exit_stack_releases_its_own_slot_in_a_thread_that_holds_another(db: sync.Client) -> None:
    semaphore, stack = db.semaphore("pool", 2), ExitStack()
    with ThreadPoolExecutor(1) as pool:
        theirs = pool.submit(stack.enter_context, semaphore).result()

    with semaphore as ours:
        stack.close()
        assert (theirs.is_valid, ours.is_valid) == (False, True)


def test_thread_that_closes_anothers_exit_stack_keeps_its_explicit_slot(db: sync.Client) -> None:
    semaphore, stack = db.semaphore("pool", 2, ttl=600), ExitStack()
    ours = stack.enter_context(semaphore)

    with ThreadPoolExecutor(1) as thread:
        theirs = thread.submit(semaphore.__enter__).result()
        thread.submit(stack.close).result()
        with semaphore:
            pass

        assert (ours.is_valid, theirs.is_valid) == (False, True)


def test_exit_without_enter_does_not_release_another_threads_lock(db: sync.Client) -> None:
    lock = db.lock("job")

    with lock as held, ThreadPoolExecutor(1) as pool:
        with pytest.raises(sync.InvalidArgument, match="has not entered"):
            pool.submit(lock.__exit__, None, None, None).result()
        assert held.is_valid


def test_thread_may_leave_and_enter_a_lock_within_its_with_statement(db: sync.Client) -> None:
    lock = db.lock("job")

    with lock as first:
        lock.__exit__(None, None, None)
        second = lock.__enter__()
        assert (first.is_valid, second.is_valid) == (False, True)

    assert not second.is_valid


@pytest.mark.long
def test_collected_generator_keeps_its_lock_during_its_cleanup(db: sync.Client) -> None:
    was_held = []

    def rows(cycle: list[object]) -> Iterator[None]:
        with db.lock("job") as held:
            try:
                yield
            finally:
                with pytest.raises(sync.NotAcquired), db.lock("job", timeout=0.05):
                    pass
                was_held.append(held.is_valid)

    cycle: list[Any] = []
    cycle.append(rows(cycle))
    next(cycle[0])
    del cycle
    gc.collect()

    assert was_held == [True]
    assert db.count() == 0


def test_lock_can_be_released_by_its_owners_finalizer(db: sync.Client) -> None:
    lock = db.lock("job")

    class Guard:
        def __init__(self) -> None:
            lock.__enter__()
            weakref.finalize(self, lock.__exit__, None, None, None)

    Guard()

    assert db.count() == 0


def test_lock_stays_held_when_its_exit_stack_is_discarded(db: sync.Client) -> None:
    lock = db.lock("job")
    with ExitStack() as stack:
        held = stack.enter_context(lock)
        stack.pop_all()

    with pytest.raises(sync.NotAcquired), db.lock("job", timeout=0.05):
        pass

    assert held.is_valid
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.__exit__, None, None, None).result()
    assert not held.is_valid


def test_pushed_exit_of_one_lock_does_not_release_another(db: sync.Client) -> None:
    first, second = db.lock("first"), db.lock("second")
    with ExitStack() as stack:
        first.__enter__()
        stack.push(first)
        held = second.__enter__()

    with pytest.raises(sync.NotAcquired), db.lock("second", timeout=0.05):
        pass

    assert held.is_valid
    second.__exit__(None, None, None)
    assert db.count() == 0


def test_dropping_a_used_exit_method_does_not_release_a_later_entry(db: sync.Client) -> None:
    lock = db.lock("job")
    lock.__enter__()
    leave = lock.__exit__
    leave(None, None, None)
    held = lock.__enter__()

    del leave
    with pytest.raises(sync.NotAcquired), db.lock("job", timeout=0.05):
        pass

    assert held.is_valid


@pytest.mark.long
@pytest.mark.parametrize("kind", ["lock", "lease", "mirror", "job"])
def test_exception_in_an_entry_or_exit_reaches_the_program(db: sync.Client, kind: str) -> None:
    """An Exception, unlike Interrupted, is what `except Exception` and the block of a job could suppress."""
    queue = db.queue("mail", str)
    raised = []

    class Alarm(TimeoutError):
        def __init__(self) -> None:
            raised.append(point)

    def create() -> Any:
        if kind == "job":
            queue.put("hello")
            return queue.get(timeout=60)
        return {"lock": lambda: db.lock(f"job{point}"), "lease": db.lease, "mirror": lambda: db.mirror("a")}[kind]()

    for point in count():
        manager = create()
        try:
            with interrupted_at(point, Alarm), manager:
                pass
        except Alarm:
            continue
        assert point not in raised
        break
    assert len(raised) > 20


@pytest.mark.long
def test_job_returns_to_the_queue_if_its_entry_is_interrupted(db: sync.Client) -> None:
    queue = db.queue("mail", str, visibility=600)
    queue.put("hello")
    job = queue.get(timeout=60)
    wait, errors = _Job.wait, [Interrupted()]

    def interrupted_wait(waiting: _Job[Any]) -> None:
        wait(waiting)
        if errors:
            raise errors.pop()

    with patch.object(_Job, "wait", interrupted_wait), pytest.raises(Interrupted), job:
        pass

    assert queue.get(timeout=60).attempt == 1
