"""List the commands of `aegis` with their flags."""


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
