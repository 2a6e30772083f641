"""Every command and flag of a release still exists. Both take their names from functions, so a rename can break one."""

from pathlib import Path

from aegis_replication.cli.main import make_app

RELEASED = Path(__file__).parents[1] / "golden" / "released-commands.txt"


def flags_by_command(app, command="aegis"):
    """Return the flags of each command below `app`."""
    found = {}
    if app.default_command:
        names = {name for argument in app.assemble_argument_collection() for name in argument.names}
        found[command] = {name for name in names if name.startswith("-")}
    for word in app:
        if not word.startswith("-"):
            found |= flags_by_command(app[word], f"{command} {word}")
    return found


def test_every_released_command_and_flag_exists():
    released = dict(line.split(":") for line in RELEASED.read_text(encoding="utf-8").splitlines())

    today = flags_by_command(make_app())

    assert released.keys() <= today.keys()
    assert [(name, flag) for name, flags in released.items() for flag in flags.split() if flag not in today[name]] == []
