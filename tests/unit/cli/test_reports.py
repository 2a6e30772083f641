"""Tests of reports: a failure to print doesn't fail the command, and suggested commands can be pasted into a shell."""

import os
import shutil
import subprocess
import sys

import pytest

from aegis_replication.cli.output import shell_quote
from tests.support import variants

SCRIPT = """
import sys
from aegis_replication.cli.output import print_record, reporting_result

with reporting_result("the write is done"):
    print_record({"version": 1}, sys.argv[1])
"""


@variants.quick("gone-table")
@pytest.mark.parametrize("output", ["table", "json"])
@pytest.mark.parametrize("reader", ["gone", pytest.param("full", marks=pytest.mark.linux)])
def test_failure_to_print_the_report_does_not_fail_the_command(output: str, reader: str) -> None:
    if reader == "gone":
        reading, stdout = os.pipe()
        os.close(reading)
    else:
        stdout = os.open("/dev/full", os.O_WRONLY)

    ran = subprocess.run([sys.executable, "-c", SCRIPT, output], stdout=stdout, stderr=subprocess.PIPE, text=True)
    os.close(stdout)

    assert ran.returncode == 0
    assert ran.stderr.startswith("aegis: the write is done; its report can't be printed: ")
    assert ran.stderr.count("\n") == 1


@pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
@pytest.mark.parametrize("name", [b"n1", b"my data", b"it's $HOME", b"odd\xff\n\\'1"])
def test_paths_in_suggested_commands_are_shell_quoted(name: bytes) -> None:
    typed = subprocess.run(
        ["bash", "-c", f"printf %s {shell_quote(os.fsdecode(name))}"], capture_output=True, check=True
    )

    assert typed.stdout == name
