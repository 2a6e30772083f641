"""The commands of `aegis config`: show, check or create a configuration file."""

import json
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter

from aegis_replication._server.assembly import bootstrap_refusal_reason, preflight
from aegis_replication.cli.loops import loop_factory
from aegis_replication.cli.options import FORMAT, Flag, Format, make_command, subcommand
from aegis_replication.cli.output import print_bytes, print_json, print_rows, say, shell_quote
from aegis_replication.config.loading import load_config
from aegis_replication.config.paths import path_warnings
from aegis_replication.config.remembered import load_node_config, stored_identity, with_stored_names
from aegis_replication.config.settings import NodeConfig, Peer, Row
from aegis_replication.errors import ConfigError, IncompatibleVersion, StorageError
from aegis_replication.storage.directory import holds_data

app = make_command(
    "config", "aegis config init aegis.toml", "aegis config check aegis.toml", "aegis config show aegis.toml --origin"
)

File = Annotated[Path | None, Parameter(env_var="AEGIS_CONFIG", help="The path of a TOML configuration file.")]


@subcommand(app, "aegis config show aegis.toml --origin", "aegis config show -o json")
def show(file: File = None, /, *, origin: Flag = False, format: Format = FORMAT) -> None:
    """Print the effective value of every setting, from FILE, the environment and the defaults.

    This command contacts no node. For the settings that a running cluster keeps itself, see `aegis shard policy` and
    `aegis cluster settings`.

    Parameters
    ----------
    origin
        Show the source of each value.
    """
    settings = load_config(file)
    with suppress(StorageError, IncompatibleVersion):  # `check` reports a directory that can't be read
        settings = with_stored_names(settings)
        if note := _shard_settings_note(settings):
            say(f"aegis: {note}")
    rows = [_effective_row(row, settings) for row in settings.rows()]
    if format.output == "json":
        print_json(_nest_by_section(rows, origin=origin))
        return
    columns = ["key", "value", "unit", *(["origin"] if origin else []), "about"]
    plain = [
        {**row._asdict(), "value": _format_toml_value(row.value) if format.output == "table" else row.value}
        for row in rows
    ]
    print_rows([{name: row[name] for name in columns} for row in plain], format.output)


@subcommand(app, "aegis config check aegis.toml")
def check(file: File = None, /) -> None:
    """Check whether a node can start with FILE. If it cannot, print the reason and exit with code 2.

    Certificates, token files and the identity of the data directory are also checked. Ports are not checked, so the
    node may be running.
    """
    if file is None:
        raise ConfigError("no configuration file was given: pass FILE, or set AEGIS_CONFIG")
    try:
        settings = load_node_config(file, {})
        preflight(settings)
    except (StorageError, IncompatibleVersion) as error:
        raise ConfigError(str(error)) from error
    loop_factory(settings.node.loop)
    notes = settings.notes() + path_warnings(settings)
    if bootstrap_refusal_reason(settings) and not holds_data(settings.node.data):
        notes.append(f"{settings.node.data} holds no data, so the first start needs --peers or --join")
    for note in notes:
        say(f"aegis: {file}: {note}")
    inherits_name = settings.cluster.join and not settings.names_cluster
    cluster = "the cluster that it joins" if inherits_name else f"cluster {settings.cluster.name}"
    say(f"aegis: {file} is valid: node {settings.node_id} of {cluster}")


@subcommand(app, "aegis config init > aegis.toml", "aegis config init aegis.toml")
def init(file: Path | None = None, /) -> None:
    """Write a configuration template that lists every setting with its default and description, commented out.

    Parameters
    ----------
    file
        The output file, which must not exist. Default, or -: standard output.
    """
    text = "\n".join(_template_lines(load_config(environment={}).rows()))
    if file is None or str(file) == "-":
        print_bytes(text.encode())
        return
    try:
        with file.open("x", encoding="utf-8") as target:
            target.write(text + "\n")
    except FileExistsError:
        raise ConfigError(f"{file} already exists and was not overwritten: give another name") from None
    say(f"aegis: wrote {file}; start a node with it: aegis node start --config {shell_quote(file)}")


def _effective_row(row: Row, settings: NodeConfig) -> Row:
    """Return `row` with its effective value, if another setting decides it."""
    if row.key == "node.peer_listen" and row.value != settings.peer_listen:
        return row._replace(value=settings.peer_listen, origin="cluster.peers")
    if row.key == "sharding.shard_count" and settings.sharding.strategy == "range" and not settings.is_set(row.key):
        return row._replace(value=1, origin="sharding.strategy")
    return row


def _shard_settings_note(settings: NodeConfig) -> str:
    """Return a note if the node won't create a cluster, whose own shard settings then apply; otherwise ""."""
    identity = stored_identity(settings.node.data)
    if identity and identity.is_sharded:
        reason = f"{settings.node.data} already belongs to a sharded cluster"
    elif settings.cluster.join and not identity:
        reason = "this node joins an existing cluster"
    elif identity and settings.shard_settings().given:
        reason = f"{settings.node.data} belongs to a cluster without shards"
    else:
        return ""
    return f"{reason}, so replication_factor and [sharding] have no effect: see `aegis shard policy`"


_EXAMPLES = {
    "cluster.node_id": '"n1"',
    "cluster.peers": (
        '[{id = "n1", address = "127.0.0.1:7481"}, {id = "n2", address = "127.0.0.1:7491"}, '
        '{id = "n3", address = "127.0.0.1:7501"}]'
    ),
    "node.advertise": '"127.0.0.1:7480"',
}


def _template_lines(rows: list[Row]) -> Iterator[str]:
    yield "# A node's configuration. Flags override AEGIS_<SECTION>__<KEY> variables, which override this file."
    yield "# Uncomment the settings that you change."
    for section, members in groupby(rows, key=lambda row: row.key.partition(".")[0]):
        yield f"\n[{section}]"
        for row in members:
            yield f"# {row.about}{f' ({row.unit})' if row.unit else ''}"
            yield f"# {row.key.partition('.')[2]} = {_EXAMPLES.get(row.key) or _format_toml_value(row.value)}"


def _nest_by_section(rows: list[Row], *, origin: bool) -> dict[str, Any]:
    """Return {section: {key: value}}, with `origin` each value's origin beside it."""
    tree: dict[str, Any] = {}
    for row in rows:
        section, _, name = row.key.partition(".")
        shown = {"value": row.value, "unit": row.unit, "origin": row.origin} if origin else row.value
        tree.setdefault(section, {})[name] = shown
    return tree


def _format_toml_value(value: Any) -> str:
    if isinstance(value, tuple) and all(isinstance(each, Peer) for each in value):
        lines = ", ".join(f'{{id = "{peer.id}", address = "{peer.address}"}}' for peer in value)
        return f"[{lines}]"
    return json.dumps(value, ensure_ascii=False)
