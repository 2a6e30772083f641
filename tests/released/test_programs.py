"""Programs that were written against earlier releases still give their results.

Each file in programs/ passes on the release that it names. Never adapt one to a change of the package.
"""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAMS = sorted(Path(__file__).with_name("programs").glob("[a-z]*.py"))


@pytest.mark.long
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: path.stem)
def test_program_of_an_earlier_release_gives_its_result(program, tmp_path):
    done = subprocess.run([sys.executable, program], cwd=tmp_path, capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr
