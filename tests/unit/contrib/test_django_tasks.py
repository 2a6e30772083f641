"""Tests of the backend for Django's tasks, and of its worker."""

import importlib
import io
import signal
import threading
from collections import deque
from datetime import timedelta
from functools import partial
from unittest.mock import Mock, call

import pytest
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import connections
from django.test import override_settings
from django.utils import timezone

from aegis_replication import sync
from aegis_replication._client.queues.claimer import Claimer
from aegis_replication._client.rpc.groups import Group
from aegis_replication._server.node.room_watch import RoomWatch
from aegis_replication.contrib.django import clear_test_data, client
from aegis_replication.contrib.django.management.commands import aegis_worker
from tests.support.free_ports import NOBODY
from tests.support.waiting import until

django_tasks = pytest.importorskip("django.tasks", reason="tasks need Django 6")

from django.tasks import signals  # noqa: E402
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist  # noqa: E402

from aegis_replication.contrib.django import _records, _worker  # noqa: E402
from aegis_replication.contrib.django.tasks import Backend, WorkerLost  # noqa: E402


@pytest.fixture
def tasks(django_project):
    return importlib.import_module("tests.support.django_tasks")


def work(**options):
    """Run the tasks that are due, and return the worker's lines about them."""
    call_command("aegis_worker", **{"batch": True, **options}, stdout=(output := io.StringIO()))
    return output.getvalue().splitlines()[1:]


def with_backend(**settings):
    return override_settings(
        TASKS={"default": {"BACKEND": "aegis_replication.contrib.django.tasks.Backend", **settings}}
    )


def refreshed(result):
    result.refresh()
    return result


def test_worker_runs_a_task_and_its_result_expires(tasks):
    result = tasks.add.enqueue((1,), right=[2.5])
    (key,) = [each.key for each in client().scan(prefix="tasks/")]
    assert (refreshed(result).status, client().ttl(key)) == ("READY", float("inf"))

    assert work() == [f"{result.id} tests.support.django_tasks.add SUCCESSFUL"]

    assert (refreshed(result).return_value, result.attempts) == ([1, 2.5], 1)
    assert result.enqueued_at <= result.started_at <= result.finished_at
    assert 80_000 < client().ttl(key) <= 86_400
    assert work() == []


def test_async_task_gets_its_context(tasks):
    result = tasks.attempt_of.enqueue()

    work()

    assert refreshed(result).return_value == 1


def test_signals_follow_a_task_and_a_failing_receiver_changes_nothing(tasks, request):
    seen = []

    def receive(task_result, **_):
        seen.append(task_result.status)
        assert task_result.status == "READY", "the receiver fails"

    for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
        each.connect(receive)
        request.addfinalizer(partial(each.disconnect, receive))
    tasks.add.enqueue(1)
    work()

    assert seen == ["READY", "RUNNING", "SUCCESSFUL"]


def test_task_that_raises_fails_without_a_second_run(tasks, caplog):
    result = tasks.leave.enqueue()

    assert len(work() + work()) == 1

    assert (refreshed(result).status, result.errors[0].exception_class) == ("FAILED", SystemExit)
    assert "SystemExit: no data" in result.errors[0].traceback
    assert "SystemExit: no data" in caplog.text


def test_task_fails_if_its_return_value_is_too_large(tasks):
    result = tasks.repeat.enqueue("x", 2**20)

    work()

    assert refreshed(result).errors[0].exception_class is sync.LimitExceeded


def test_arguments_and_return_value_may_each_be_large(tasks):
    result = tasks.repeat.enqueue("\u044f" * 300_000, 1)

    work()

    assert refreshed(result).return_value == "\u044f" * 300_000


def test_worker_leaves_a_task_that_it_cannot_import_to_others(tasks, monkeypatch):
    result = tasks.add.enqueue(1)
    monkeypatch.delattr(tasks, "add")

    assert work() == []

    assert refreshed(result).status == "READY"
    assert client().queue("django.default.default", str).stats().waiting == 1


def test_worker_calls_nothing_but_tasks_and_the_failure_can_be_read(tasks, monkeypatch):
    result = tasks.add.enqueue(1)
    monkeypatch.setattr(tasks, "add", lambda *_: pytest.fail("it was called"))
    monkeypatch.setattr(_worker, "_IMPORT_ATTEMPTS", 0)

    assert work() == [f"{result.id} tests.support.django_tasks.add FAILED django.tasks.exceptions.InvalidTask"]
    assert refreshed(result).errors[0].exception_class is InvalidTask


def test_result_can_be_read_after_its_queue_was_removed(tasks):
    result = tasks.add.using(queue_name="mail").enqueue(1)
    work()

    with with_backend():
        assert tasks.add.get_result(result.id).return_value == 1


def test_worker_drains_a_full_database_and_drops_the_results(tasks, monkeypatch):
    results, rooms = [tasks.add.enqueue(number) for number in range(2)], [(-1, "no room")]
    monkeypatch.setattr(RoomWatch, "_memory_rooms", lambda *_: rooms)
    monkeypatch.setattr(_worker.Worker, "_timeout", _worker._FULL_TIMEOUT_SECONDS)
    until("the node lacks room", lambda: client().node.status_report().why_full)

    assert [line.split()[::2] for line in work()] == [[each.id, "SUCCESSFUL"] for each in results]

    assert client().count() == 0


def test_worker_ends_if_it_may_not_store_a_result(tasks, monkeypatch):
    result = tasks.add.enqueue(1)
    monkeypatch.setattr(sync.Client, "cas", Mock(side_effect=sync.PermissionDenied("needs the role write")))

    with pytest.raises(CommandError, match="needs the role write"):
        work()
    assert refreshed(result).status == "READY"


def test_worker_ends_if_its_client_becomes_unusable_while_it_holds_a_task(tasks, monkeypatch):
    tasks.add.enqueue(1)
    monkeypatch.setattr(sync.Client, "cas", Mock(side_effect=sync.Unusable("this client is closed")))

    with pytest.raises(CommandError, match="is closed"):
        work(batch=False)


def test_worker_reports_an_outage_at_its_start_and_can_be_stopped_in_it(tasks, monkeypatch):
    warning = Mock(side_effect=lambda *_: signal.raise_signal(signal.SIGTERM))
    monkeypatch.setattr(_worker.log, "warning", warning)
    monkeypatch.setattr(_worker, "_RETRY_SECONDS", 0)

    with override_settings(AEGIS_TEST_LOCATION=f"aegis://{NOBODY}?timeout=0.05"):
        work(batch=False)

    assert [each.args[0] for each in warning.call_args_list] == ["worker %s waits for the database: %s"]


def test_idle_worker_ends_if_it_may_not_read_the_tasks(tasks, monkeypatch):
    monkeypatch.setattr(sync.Client, "get_many", Mock(side_effect=sync.PermissionDenied("needs the role read")))

    with pytest.raises(CommandError, match="needs the role read"):
        work(batch=False)


def test_signal_ends_an_idle_worker_which_leaves_the_next_task_alone(tasks, monkeypatch):
    wait, main = Claimer._wait, threading.get_ident()
    send = partial(signal.pthread_kill, main) if hasattr(signal, "pthread_kill") else signal.raise_signal
    monkeypatch.setattr(Claimer, "_wait", lambda *args: send(signal.SIGTERM) or wait(*args))

    assert work(batch=False, queue_name="mail") == []

    tasks.add.using(queue_name="mail").enqueue(1)
    assert client().queue("django.default.mail", str).get(timeout=0).attempt == 1


def test_worker_returns_a_task_that_it_has_claimed_but_not_started_at_a_signal(tasks, monkeypatch):
    result, read = tasks.add.enqueue(1), Backend._read
    with monkeypatch.context() as patches:
        patches.setattr(Backend, "_read", lambda *args: signal.raise_signal(signal.SIGTERM) or read(*args))

        assert work() == []

    assert refreshed(result).status == "READY"
    assert client().queue("django.default.default", str).get(timeout=0).attempt == 1


@pytest.mark.parametrize("is_captured", [False, True])
def test_worker_clears_the_log_of_queries_unless_a_test_captures_them(tasks, monkeypatch, is_captured):
    monkeypatch.setattr(connection := connections["default"], "force_debug_cursor", is_captured)
    monkeypatch.setattr(connection, "queries_log", deque([{"sql": "SELECT 1"}]))
    tasks.add.enqueue(1)

    work()

    assert len(connection.queries) == is_captured


@pytest.mark.posix("forks")
def test_task_can_terminate_a_process_that_it_forks(tasks, request):
    request.addfinalizer(partial(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.SIG_DFL)))
    result = tasks.terminate_child.enqueue()

    work()

    assert refreshed(result).return_value == -signal.SIGTERM


def test_worker_alternates_between_its_queues_and_leaves_others_and_later_tasks(tasks):
    mail = tasks.add.using(queue_name="mail")
    later = mail.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(0)
    first = mail.enqueue(0)
    results = [tasks.add.enqueue(0), tasks.add.enqueue(0)]
    assert [line.split()[0] for line in work(queue_name="mail")] == [first.id]
    results.insert(1, mail.enqueue(0))

    assert [line.split()[0] for line in work()] == [each.id for each in results]
    assert tasks.add.get_result(later.id) == later


def test_first_signal_stops_the_worker_after_its_task(tasks):
    running, waiting = tasks.send_sigterm.enqueue(1), tasks.add.enqueue(1)

    work(batch=False)

    assert (refreshed(running).return_value, refreshed(waiting).status) == ("finished", "READY")


@pytest.mark.parametrize(("seconds", "exits"), [(0.9, []), (1.0, [call(128 + signal.SIGTERM)])])
def test_second_signal_kills_the_worker_unless_it_follows_within_a_second(tasks, monkeypatch, capfd, seconds, exits):
    tasks.send_sigterm.enqueue(2)
    monkeypatch.setattr(aegis_worker, "time", Mock(monotonic=Mock(side_effect=[0, seconds])))
    monkeypatch.setattr("os._exit", exit_process := Mock())

    work()

    assert exit_process.call_args_list == exits
    assert capfd.readouterr().err.count("is stopping after its current task") == 1


def test_worker_survives_a_module_that_exits_at_its_import(tasks, monkeypatch):
    result = tasks.add.enqueue(1)
    monkeypatch.setattr(_records, "import_string", Mock(side_effect=SystemExit("no key")))
    monkeypatch.setattr(_worker, "_IMPORT_ATTEMPTS", 0)

    work()

    assert refreshed(result).errors[0].exception_class is SystemExit


def test_interrupted_task_runs_again_until_its_attempts_are_used_up(tasks):
    result = tasks.interrupt.enqueue()

    with with_backend(OPTIONS={"attempts": 2}):
        for _ in range(2):
            with pytest.raises(KeyboardInterrupt):
                work()
        work()

    assert (refreshed(result).attempts, result.errors[0].exception_class) == (2, WorkerLost)


@pytest.mark.parametrize("is_applied", [False, True])
def test_task_runs_once_although_each_write_of_its_worker_fails_once(tasks, monkeypatch, is_applied, caplog):
    result, write, seen = tasks.attempt_of.enqueue(), Group.write, set()

    async def fail_once(group, command, *args, **kwargs):
        if type(command) in seen:
            return await write(group, command, *args, **kwargs)
        seen.add(type(command))
        if is_applied:
            await write(group, command, *args, **kwargs)
        raise sync.OutcomeUnknown("the write", "its reply was lost")

    monkeypatch.setattr(_worker, "_RETRY_SECONDS", 0)
    monkeypatch.setattr(Group, "write", fail_once)

    assert len(work()) == 1
    assert (refreshed(result).return_value, result.attempts) == (1, 1)
    assert (caplog.text.count("waits for the database"), client().queues()) == (2, [])
    assert is_applied or "ERROR" not in caplog.text


def test_finished_task_is_not_run_when_its_job_is_delivered_again(tasks):
    result = tasks.add.enqueue(1)
    work()

    client().queue("django.default.default", str).put(result.id)

    assert (work(), refreshed(result).attempts) == ([], 1)


def test_backend_refuses_priorities_unreachable_functions_and_unknown_ids(tasks):
    with pytest.raises(InvalidTask, match="priority"):
        tasks.add.using(priority=1)
    with pytest.raises(InvalidTask, match="decorate the function"):
        django_tasks.task(tasks.undecorated).enqueue()
    with pytest.raises(TaskResultDoesNotExist):
        tasks.add.get_result("x" * 100_000)


def test_clear_test_data_removes_the_tasks_of_an_earlier_test(tasks):
    tasks.add.enqueue(1)

    clear_test_data()

    assert work() == []


def test_worker_runs_only_the_tasks_of_its_site(tasks):
    staging = override_settings(AEGIS_TEST_LOCATION="memory://?site=staging")
    with staging:
        result = tasks.add.enqueue(1)

    for other in "memory://", "memory://?site=production":
        with override_settings(AEGIS_TEST_LOCATION=other):
            assert work() == []
            with pytest.raises(TaskResultDoesNotExist):
                result.refresh()
    with staging:
        work()
        assert refreshed(result).return_value == 1


def test_task_is_cancelled_by_its_id(tasks):
    result = tasks.add.enqueue(1)

    assert client().queue("django.default.default", str).cancel(result.id)

    assert work() == []


def test_location_raises_the_limit_of_a_tasks_arguments(tasks):
    with override_settings(AEGIS_TEST_LOCATION="memory://?value_bytes=4000000"):
        result = tasks.repeat.enqueue("x" * 1_500_000, 1)
        work()

        assert len(refreshed(result).return_value) == 1_500_000


def test_deferred_task_runs_when_it_is_enqueued_again_for_now(tasks):
    result = tasks.add.using(run_after=timezone.now() + timedelta(days=1)).enqueue(1, right=2)

    due = result.task.using(run_after=timezone.now()).enqueue(*result.args, **result.kwargs)
    work()

    assert refreshed(due).return_value == 3


def test_worker_needs_names_if_the_backend_takes_any_queue(tasks):
    with with_backend(QUEUES=[]), pytest.raises(CommandError, match="give --queue-name"):
        work()


@pytest.mark.parametrize("options", [{"queue_name": "unknown"}, {"backend": "other"}])
def test_worker_refuses_an_unknown_queue_or_backend(tasks, options):
    with pytest.raises(CommandError, match=next(iter(options.values()))):
        work(**options)


@pytest.mark.parametrize(
    "settings", [{"OPTIONS": {"RESULT_TTL": 5}}, {"OPTIONS": {"visibility": timedelta(0)}}, {"QUEUES": ["{a}"]}]
)
def test_check_reports_a_wrong_setting_of_the_backend(tasks, settings):
    with with_backend(**settings):
        assert [each.id for each in checks.run_checks()] == ["aegis.E004"]


def test_cancelled_task_has_failed(tasks):
    cancelled, waiting = tasks.add.enqueue(1), tasks.add.enqueue(2)

    client().queue("django.default.default", str).cancel(cancelled.id)

    assert (refreshed(cancelled).status, refreshed(waiting).status) == ("FAILED", "READY")
    assert "cancelled" in cancelled.errors[0].traceback


@pytest.mark.parametrize("finder", ["reader", "worker"])
def test_only_records_of_a_cancelled_task_begin_to_expire(tasks, finder):
    cancelled, _ = tasks.add.enqueue(1), tasks.add.enqueue(2)
    deferred = tasks.add.using(run_after=timezone.now() + timedelta(days=9)).enqueue(3)
    backend = cancelled.task.get_backend()
    client().queue("django.default.default", str).cancel(cancelled.id)

    work() if finder == "worker" else cancelled.refresh()

    assert [80_000 < client().ttl(key) <= 86_400 for key in backend._keys(cancelled.id)] == [True, True]
    assert client().ttl(backend._keys(deferred.id)[0]) == float("inf")
    assert (refreshed(cancelled).status, refreshed(deferred).status) == ("FAILED", "READY")


def test_unreadable_record_of_another_task_does_not_stop_a_worker(tasks):
    results = [tasks.add.enqueue(1), tasks.add.enqueue(2)]
    client().put(results[0].task.get_backend()._keys("other")[0], '{"unknown": 1}')

    work()

    assert [refreshed(each).status for each in results] == ["SUCCESSFUL"] * 2


def test_result_that_was_stored_for_ever_is_not_taken_for_a_cancelled_task(tasks):
    with with_backend(OPTIONS={"result_ttl": None}):
        result = tasks.add.enqueue(1)
        work()
    backend = result.task.get_backend()

    backend._expire(result.id)  # as a search does if its page ends between the task's keys

    assert client().ttl(backend._keys(result.id)[0]) == float("inf")


def test_task_whose_job_has_another_id_is_ready(tasks):
    result, queue = tasks.add.enqueue(1), client().queue("django.default.default", str)
    queue.clear()

    queue.put(result.id)

    assert refreshed(result).status == "READY"
