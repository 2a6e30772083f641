"""Every command and flag of a release still exists. Both take their names from functions, so a rename can break one."""

from pathlib import Path

from aegis_replication.cli.main import make_app
from tests.support.cli_flags import flags_by_command

RELEASED = Path(__file__).parents[1] / "golden" / "released-commands.txt"


def test_every_released_command_and_flag_exists():
    released = dict(line.split(":") for line in RELEASED.read_text(encoding="utf-8").splitlines())

    today = flags_by_command(make_app())

    assert released.keys() <= today.keys()
    assert [(name, flag) for name, flags in released.items() for flag in flags.split() if flag not in today[name]] == []
