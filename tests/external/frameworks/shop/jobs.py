"""The tasks of the Django project. They leave their traces in files, where no fault of the database can hide them."""

import os
import time
from pathlib import Path

from django.tasks import task


@task
def ship(item):
    """Add `item` to the file `shipped`."""
    with Path("shipped").open("a") as file:
        file.write(f"{item}\n")


@task
def hold():
    """Add the worker's process id to the file `started`, and wait for the file `released`."""
    with Path("started").open("a") as file:
        file.write(f"{os.getpid()}\n")
    while not Path("released").exists():
        time.sleep(0.05)
