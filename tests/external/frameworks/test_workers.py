"""Workers as real processes, with long tasks and signals."""

import os
import signal

import pytest

from tests.external.frameworks.serving import evaluate, exit_code, lines, needs_tasks, start_worker
from tests.support.projects import Project
from tests.support.waiting import until

pytestmark = needs_tasks


def start_holding(project: Project) -> str:
    """Enqueue the task `hold`, and return its id once it runs."""
    task = evaluate(project, "hold.enqueue().id")
    until("the task has started", lambda: lines(project, "started"))
    return task


def outcome(project: Project, task: str) -> str:
    """Release the task `hold`, and return its status and its number of attempts once it has finished."""
    (project.directory / "released").touch()
    expression = f"f'{{r.status}} {{r.attempts}}' if (r := hold.get_result('{task}')).is_finished else ''"
    return until("the task has finished", lambda: evaluate(project, expression))


def test_a_task_that_outlasts_its_visibility_runs_once(project: Project) -> None:
    first = start_worker(project)
    task = start_holding(project)
    start_worker(project)

    # The second worker would take the first task before this one, had the claim of 6 seconds run out.
    evaluate(project, "ship.using(run_after=datetime.now(UTC) + timedelta(seconds=10)).enqueue('later')")
    until("the second worker has run the later task", lambda: lines(project, "shipped"))

    assert outcome(project, task) == "SUCCESSFUL 1"
    assert lines(project, "started") == [str(first.pid)]


def test_the_task_of_a_killed_worker_runs_again(project: Project) -> None:
    first = start_worker(project)
    task = start_holding(project)
    second = start_worker(project)

    first.kill()
    until("the task has started again", lambda: len(lines(project, "started")) > 1)

    assert outcome(project, task) == "SUCCESSFUL 2"
    assert lines(project, "started") == [str(first.pid), str(second.pid)]


def test_at_sigterm_a_worker_exits_with_0_after_its_current_task(project: Project) -> None:
    worker = start_worker(project)
    task = start_holding(project)
    evaluate(project, "ship.enqueue('next')")

    worker.terminate()

    assert outcome(project, task) == "SUCCESSFUL 1"
    assert exit_code(worker) == 0
    assert lines(project, "shipped") == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_the_whole_service_lets_the_task_finish_once(project: Project, number: int) -> None:
    worker = start_worker(project)
    task = start_holding(project)
    nodes = project.shared_nodes()
    assert nodes

    os.killpg(worker.pid, number)
    for pid in nodes:  # the node has a process group of its own, but systemd signals it too
        os.kill(pid, number)
    until("the node has ended", lambda: not {*nodes} & {*project.shared_nodes()})
    (project.directory / "released").touch()

    assert exit_code(worker) == 0
    assert outcome(project, task) == "SUCCESSFUL 1"
    assert lines(project, "started") == [str(worker.pid)]
