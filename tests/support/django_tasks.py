"""Tasks for the tests of the backend for Django. Import this module after Django's setup."""

import os
import signal

from django.tasks import task


@task
def add(left, right=0):
    return left + right


@task(takes_context=True)
async def attempt_of(context):
    return context.attempt


@task
def leave():
    raise SystemExit("no data")


@task
def repeat(text, times):
    return text * times


@task
def send_sigterm(times):
    for _ in range(times):
        signal.raise_signal(signal.SIGTERM)
    return "finished"


@task
def terminate_child():
    if (child := os.fork()) == 0:
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            os._exit(0)  # the child must never return into pytest
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@task
def interrupt():
    raise KeyboardInterrupt


def undecorated():
    pass
