"""The task of frameworks.py."""

import time

from django.conf import settings
from django.tasks import task


@task
def record_start(enqueued_at: float) -> None:
    """Append the times of the enqueue and of now to a file, without a flush."""
    with (settings.DIRECTORY / "starts").open("a") as file:
        file.write(f"{enqueued_at} {time.monotonic()}\n")
