"""The commands of `aegis cert`: make an authority, and certificates for nodes and clients.

The authority is imported where it is used, so that help and completion work without the extra "cert".
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from cyclopts import Parameter

from aegis_replication.cli.options import FORMAT, Format, make_command, subcommand
from aegis_replication.cli.output import print_rows, say
from aegis_replication.errors import InvalidArgument

app = make_command("cert", "aegis cert init", "aegis cert node n1 n2 n3", "aegis cert client alice")

_DEFAULT_DIRECTORY = Path("certs")
Directory = Annotated[
    Path, Parameter(name="--dir", help="The directory that holds the CA and the certificates it issues.")
]
Days = Annotated[int, Parameter(help="The validity period in days.")]
Renew = Annotated[bool, Parameter(negative=(), help="Replace an existing certificate and key.")]


@subcommand(app, "aegis cert init", "aegis cert init --dir orders-certs")
def init(*, directory: Directory = _DEFAULT_DIRECTORY, days: Days = 3650, format: Format = FORMAT) -> None:
    """Create the certificate authority (CA) of a cluster.

    This writes ca.crt, which nodes and clients trust, and the signing key ca.key.
    """
    from aegis_replication.transport.certificates import Authority

    made = Authority.create(directory, days=days).own
    print_rows([made.row()], format.output)
    say(f"aegis: keep {made.key} away from nodes and clients: anyone who has it can impersonate them")


@subcommand(app, "aegis cert node n1 n2 n3", "aegis cert node n1 --hosts db1.lan,10.0.0.1 --renew")
def node(
    *names: str,
    hosts: str = "",
    directory: Directory = _DEFAULT_DIRECTORY,
    days: Days = 365,
    renew: Renew = False,
    format: Format = FORMAT,
) -> None:
    """Create NAME.crt and NAME.key for each node. A node needs these two files and ca.crt.

    Parameters
    ----------
    names
        The node names, as given to `aegis node start --name`.
    hosts
        Comma-separated host names and IP addresses to include in addition to loopback. Only HTTPS clients, such as
        Prometheus, verify them. If this option is omitted, --renew keeps the existing names.
    """
    listed = [host.strip() for host in hosts.split(",") if host.strip()]
    print_rows(_issue("node", names, directory, days, renew=renew, hosts=listed), format.output)


@subcommand(app, "aegis cert client alice", "aegis status --tls-cert certs/alice.crt")
def client(
    *names: str,
    directory: Directory = _DEFAULT_DIRECTORY,
    days: Days = 365,
    renew: Renew = False,
    format: Format = FORMAT,
) -> None:
    """Create NAME.crt and NAME.key for each client. A client needs these two files and ca.crt.

    Parameters
    ----------
    names
        The user names.
    """
    print_rows(_issue("client", names, directory, days, renew=renew), format.output)


def _issue(
    role: Literal["node", "client"],
    names: Sequence[str],
    directory: Path,
    days: int,
    *,
    renew: bool,
    hosts: Sequence[str] = (),
) -> list[dict[str, Any]]:
    """Issue a certificate for each name, and return their rows. If one of the names is refused, nothing is written."""
    from aegis_replication.transport.certificates import Authority

    if not names:
        raise InvalidArgument(f"no name was given: run `aegis cert {role} NAME`")
    authority = Authority(directory)
    for name in names:
        authority.check_name(role, name, renew=renew)
    return [authority.issue(role, name, hosts=hosts, days=days, renew=renew).row() for name in dict.fromkeys(names)]
