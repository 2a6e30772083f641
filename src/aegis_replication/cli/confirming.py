"""Ask for confirmation before a step that can't be undone."""

import sys

from aegis_replication.cli.output import say
from aegis_replication.errors import InvalidArgument


def confirm(name: str, *, yes: bool) -> None:
    """Ask the user to type `name`, unless `yes` is given. Raises InvalidArgument if that isn't typed."""
    if yes:
        return
    if sys.stdin is None or not sys.stdin.isatty():
        raise InvalidArgument("nothing was changed: there is no terminal for confirmation, so add --yes")
    say(f"Type {name} to continue:")
    if sys.stdin.readline().strip() != name:
        raise InvalidArgument("nothing was changed")
