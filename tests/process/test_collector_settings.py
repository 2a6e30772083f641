"""The settings of the garbage collector under which a command runs."""

import subprocess
import sys

PROGRAM = """
import gc, sys
from aegis_replication.cli.main import main
default, sys.argv[1:] = gc.get_threshold(), ["version"]
sys.exit(main() or gc.get_threshold() != default)
"""


def test_command_runs_with_pythons_own_thresholds():
    assert subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=False).returncode == 0
