"""The commands of `aegis auth`: users, their tokens and their roles."""

import os
from typing import Annotated, Any

from cyclopts import App, Parameter

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.tokens import new_token
from aegis_replication._core.auth.rules import Level, Role, digest_of, token_id
from aegis_replication.cli.confirming import confirm
from aegis_replication.cli.options import FORMAT, Flag, Format, Yes, examples
from aegis_replication.cli.output import (
    print_bytes,
    print_done,
    print_rows,
    reporting_result,
    say,
    shown,
    text_or_base64,
)
from aegis_replication.cli.target import TARGET, Target
from aegis_replication.errors import OutcomeUnknown

UserName = Annotated[str, Parameter(help="The name of the user.")]
RolePrefix = Annotated[str, Parameter(help="Limit the role to keys with this prefix. Default: all keys.")]

_FIRST_USER = "aegis auth user add root --role admin > root.token"
_NEXT_USER = "aegis auth user add shop --role write --prefix orders/ --token-file root.token"
_ADD_TOKEN_EXAMPLE = "aegis auth token add shop > shop.token"
_GRANT_EXAMPLE = "aegis auth role grant shop read --prefix prices/"

app = App(name="auth", help="Manage users, tokens and roles.", help_epilogue=examples(_FIRST_USER, _NEXT_USER))
users = App(name="user", help="Add, list and remove users.", help_epilogue=examples(_FIRST_USER))
tokens = App(name="token", help="Add, list and revoke tokens.", help_epilogue=examples(_ADD_TOKEN_EXAMPLE))
roles = App(name="role", help="Grant, list and revoke roles.", help_epilogue=examples(_GRANT_EXAMPLE))
for _group in (users, tokens, roles):
    app.command(_group)


@users.command(name="add", help_epilogue=examples(_FIRST_USER, _NEXT_USER))
def add_user(
    user: str,
    /,
    *,
    role: Level | None = None,
    prefix: RolePrefix = "",
    no_token: Flag = False,
    target: Target = TARGET,
    format: Format = FORMAT,
) -> None:
    """Add a user and print the user's token.

    The first user must be an admin. Once a user exists, the cluster requires authentication.

    Parameters
    ----------
    user
        The name of the user. A client certificate with this name also authenticates as this user.
    role
        The user's initial role.
    no_token
        Create no token; the user authenticates with a certificate.
    """
    token = "" if no_token else new_token()
    try:
        target.call(lambda db: db.add_user(user, role, prefix=os.fsencode(prefix), token=token or False))
    except OutcomeUnknown:
        if token:  # it may be the only admin's
            _print_token(f"user {user} may have been added", user, token, format)
        raise
    if token:
        _print_token(f"user {user} was added", user, token, format)
    else:
        print_done(f"user {user} was added", {"user": user}, format.output)


@users.command(name="list", help_epilogue=examples("aegis auth user list"))
def list_users(*, target: Target = TARGET, format: Format = FORMAT) -> None:
    """List the users with their roles and the ids of their tokens."""
    found = target.call(Client.users)
    rows = [{"user": each.name, "roles": [*map(str, each.roles)], "token_ids": [*each.token_ids]} for each in found]
    print_rows(rows, format.output, columns=("user", "roles", "token_ids"))
    if not found:
        say("aegis: there are no users, so every client has full access")


@users.command(name="remove", help_epilogue=examples("aegis auth user remove shop"))
def remove_user(user: UserName, /, *, target: Target = TARGET, format: Format = FORMAT) -> None:
    """Remove a user. The user's tokens and certificates are rejected from then on, even on open connections."""
    target.call(lambda db: db.remove_user(user))
    print_done(f"user {user} was removed", {"user": user}, format.output)


@tokens.command(name="add", help_epilogue=examples(_ADD_TOKEN_EXAMPLE))
def add_token(user: UserName, /, *, target: Target = TARGET, format: Format = FORMAT) -> None:
    """Create an additional token for a user and print it."""
    _print_token(f"a token was added for user {user}", user, target.call(lambda db: db.add_token(user)), format)


@tokens.command(name="list", help_epilogue=examples("aegis auth token list"))
def list_tokens(*, target: Target = TARGET, format: Format = FORMAT) -> None:
    """List the ids of each user's tokens, the oldest first."""
    rows = [{"user": each.name, "token_id": id} for each in target.call(Client.users) for id in each.token_ids]
    print_rows(rows, format.output, columns=("user", "token_id"))


@tokens.command(name="revoke", help_epilogue=examples("aegis auth token revoke shop 3f9a1c0b77e2"))
def revoke_token(user: UserName, id: str, /, *, target: Target = TARGET, format: Format = FORMAT) -> None:
    """Revoke a token. It is rejected from then on, even on open connections.

    Parameters
    ----------
    id
        The token id, as shown by `aegis auth token list`. This is not the token itself.
    """
    target.call(lambda db: db.revoke_token(user, id))
    print_done(f"token {id} of {user} was revoked", {"user": user, "token_id": id}, format.output)


@roles.command(name="grant", help_epilogue=examples(_GRANT_EXAMPLE))
def grant_role(
    user: UserName, role: Level, /, *, prefix: RolePrefix = "", target: Target = TARGET, format: Format = FORMAT
) -> None:
    """Grant a role to a user.

    Parameters
    ----------
    role
        The role to grant. write includes read, and admin includes write. An admin with a prefix can grant roles within
        that prefix; an admin without a prefix has full access.
    """
    granted = Role(role, os.fsencode(prefix))
    target.call(lambda db: db.grant_role(user, role, prefix=granted.prefix))
    print_done(f"{user} has the role {granted}", _role_row(user, granted, format), format.output)


@roles.command(name="list", help_epilogue=examples("aegis auth role list"))
def list_roles(*, target: Target = TARGET, format: Format = FORMAT) -> None:
    """List each user's roles with their prefixes."""
    rows = [_role_row(each.name, role, format) for each in target.call(Client.users) for role in each.roles]
    print_rows(rows, format.output, columns=("user", "role", "prefix"))


@roles.command(name="revoke", help_epilogue=examples("aegis auth role revoke shop read --prefix prices/"))
def revoke_role(
    user: UserName, role: Level, /, *, prefix: str = "", target: Target = TARGET, format: Format = FORMAT
) -> None:
    """Revoke a user's role. The change also applies to open connections.

    Parameters
    ----------
    role
        The role to revoke.
    prefix
        The prefix with which the role was granted. Default: all keys.
    """
    revoked = Role(role, os.fsencode(prefix))
    target.call(lambda db: db.revoke_role(user, role, prefix=revoked.prefix))
    print_done(f"{user} no longer has the role {revoked}", _role_row(user, revoked, format), format.output)


@app.command(help_epilogue=examples("aegis auth disable --yes"))
def disable(*, yes: Yes = False, target: Target = TARGET) -> None:
    """Remove all users. This disables authentication and gives every client full access."""
    confirm("disable", yes=yes)
    target.call(Client.remove_all_users)
    say("aegis: all users were removed, so every client has full access")


def _role_row(user: str, role: Role, format: Format) -> dict[str, Any]:
    """Return a user's role as it is printed."""
    prefix = {"prefix": shown(role.prefix)} if format.output == "table" else text_or_base64("prefix", role.prefix)
    return {"user": user, "role": role.level, **prefix}


def _print_token(done: str, user: str, token: str, format: Format) -> None:
    """Print a new token. In table format, standard output holds only the token, so that it can be redirected."""
    id = token_id(digest_of(token.encode()))
    if format.output == "table":
        with reporting_result(done):
            print_bytes(token.encode())
    record = {"user": user, "token_id": id, "token": token}
    print_done(f"{done}; the token is shown only this once (token id {id})", record, format.output)
