"""A wrapper around storage/flush_helper.py that delays each background flush.

Like that helper, it runs in isolated mode and can't import this package, so it parses the fault file itself.
"""

import importlib.util
import json
import os
import socket
import sys
import time
from pathlib import Path

_path = Path(__file__).parents[2] / "storage" / "flush_helper.py"
_spec = importlib.util.spec_from_file_location("flush_helper", _path)
assert _spec is not None, f"{_path} can't be loaded"
assert _spec.loader is not None, f"{_path} can't be loaded"
helper = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(helper)
_original_flush_one = helper.flush_one


def flush_after_delay(descriptor: int) -> None:
    """Sleep for the delay in the fault file, then flush."""
    try:
        with open(os.environ["AEGIS_VERIFY_TROUBLE"], encoding="utf-8") as file:
            time.sleep(json.load(file)["flush_seconds"])
    except FileNotFoundError:
        pass
    _original_flush_one(descriptor)


if __name__ == "__main__":
    vars(helper)["flush_one"] = flush_after_delay
    helper.ignore_signals()
    helper.serve(socket.socket(fileno=int(sys.argv[1])))
