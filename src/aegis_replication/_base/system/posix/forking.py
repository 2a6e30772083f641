"""Forks on POSIX."""

import os
import sys
from collections.abc import Callable

assert sys.platform != "win32"


def call_in_forked_child(action: Callable[[], None]) -> None:
    """Call `action` in each child that Python forks from now on."""
    os.register_at_fork(after_in_child=action)


def call_before_fork(action: Callable[[], None]) -> None:
    """Call `action` in the parent before each child that Python forks from now on."""
    os.register_at_fork(before=action)
