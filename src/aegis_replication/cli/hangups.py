"""SIGHUP before a node runs. This module is imported at every start, so it must stay light."""

import os


class EarlyHangup:
    """A handler that keeps SIGHUP until `NodeSignals` takes over."""

    def __init__(self) -> None:
        self.had_terminal = has_terminal()
        self.was_received = False

    def __call__(self, _number: int, _frame: object) -> None:
        """Note the signal."""
        self.was_received = True


def has_terminal() -> bool:
    """Return whether this process has a controlling terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True
