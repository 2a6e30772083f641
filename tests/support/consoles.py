"""Python programs in hidden consoles on Windows, in which a test presses Ctrl-C or Ctrl-Break.

Only a process of a console can send it such an event. So each program runs under this file, with a thread that does.
"""

import ctypes
import runpy
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

CTRL_C, CTRL_BREAK = 0, 1
_STOP_SECONDS = 20.0


class Console:
    """Runs `python ARGUMENTS` in `directory`, until `close`. The first argument is the path of a script."""

    def __init__(self, directory: Path, name: str, *arguments: str) -> None:
        self._key, self._log = directory / f"{name}.key", directory / f"{name}.log"
        self._key.write_text("")
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-u", "-P", __file__, self._key, *arguments],
                cwd=directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                creationflags=subprocess.CREATE_NO_WINDOW,
            )

    @property
    def output(self) -> str:
        return self._log.read_text(encoding="utf-8", errors="replace")

    def press(self, event: int) -> None:
        self._key.write_text(str(event))

    def close(self) -> None:
        """Stop the program. Ctrl-C comes first, because a kill would leave its children running."""
        self.press(CTRL_C)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_STOP_SECONDS)
        self.process.kill()
        self.process.wait()


def _press_when_asked(key: Path) -> None:
    while not (event := key.read_text()):
        time.sleep(0.05)
    if not ctypes.windll.kernel32.GenerateConsoleCtrlEvent(int(event), 0) and int(event) == CTRL_BREAK:
        signal.raise_signal(signal.SIGBREAK)  # Wine can't send it. The C runtime would do this, also in a new thread


if __name__ == "__main__":
    ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)  # ignoring Ctrl-C is inherited
    threading.Thread(target=_press_when_asked, args=(Path(sys.argv[1]),), daemon=True).start()
    del sys.argv[:2]
    sys.path.insert(0, str(Path(sys.argv[0]).absolute().parent))
    runpy.run_path(sys.argv[0], run_name="__main__")
