"""Access rules: the users of a cluster with their roles and tokens, and the requests that change them.

The rules are part of the home group's configuration. So a node knows them as soon as it has read its disk, whatever
machine it replicates, and no key leads to them.
"""

import re
from hashlib import sha256
from typing import Annotated, Any, Final, Literal, TypeAlias, get_args

import msgspec
from msgspec.structs import replace

from aegis_replication._base.ids import NodeId
from aegis_replication._base.typed_decoders import Decoder, decoder_of
from aegis_replication.errors import ChangeRefused, InvalidArgument, LimitExceeded

RULES_BYTES_MAX: Final = 128 * 1024
"""How large the encoded rules may be. Each configuration entry and each chunk of a snapshot carries them."""

PREFIX_BYTES_MAX: Final = 1024
_CHANGES_KEPT: Final = 64
_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,63}")
_TOKEN_PATTERN: Final = re.compile(r"[\s\ufeff]*([!-~]{32,256})\s*")
_TOKEN_ID_PATTERN: Final = re.compile(r"[0-9a-f]{12}")

Level: TypeAlias = Literal["read", "write", "admin"]
"""The levels of roles. Each includes those before it."""

Digest: TypeAlias = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class _ArrayStruct(msgspec.Struct, frozen=True, array_like=True):
    """The base of values that are encoded as arrays, on the wire and on disk."""


class Role(_ArrayStruct, frozen=True):
    """The right to read, write or administer the keys that begin with `prefix`."""

    level: Level
    prefix: bytes = b""

    def __str__(self) -> str:
        return f"{self.level} on {repr(self.prefix)[1:]}" if self.prefix else self.level


CLUSTER_ADMIN: Final = Role("admin")
"""The role that may do everything."""


class User(_ArrayStruct, frozen=True):
    """A user as admins see it. Returned by `Client.users`."""

    name: str
    roles: tuple[Role, ...]
    token_ids: tuple[str, ...]  # the oldest first


class Account(_ArrayStruct, frozen=True):
    """The roles of one user, and the digests of its tokens."""

    roles: tuple[Role, ...] = ()
    digests: tuple[Digest, ...] = ()


class Rules(_ArrayStruct, frozen=True):
    """The accounts of a cluster by user name. If there are none, access is unrestricted."""

    accounts: dict[str, Account] = {}
    changes: tuple[int, ...] = ()  # ids of the latest changes, to deduplicate retries


# --- tokens ---------------------------------------------------------------------------------------------------------


def token_bytes(token: str, what: str = "the token") -> bytes:
    """Return a token as it is sent, without surrounding whitespace or a byte order mark.

    If `token` is malformed, raises InvalidArgument, which names `what` and never shows the token.
    """
    if type(token) is not str or not (found := _TOKEN_PATTERN.fullmatch(token)):
        raise InvalidArgument(
            f"{what} is not a token: give 32 to 256 ASCII characters without spaces, as `aegis auth token add` prints"
        )
    return found[1].encode()


def digest_of(token: bytes) -> bytes:
    """Return the digest under which a token is stored. Tokens are long and random, so they need no slow hash."""
    return sha256(token).digest()


def token_id(digest: bytes) -> str:
    """Return the name under which a token is listed and revoked."""
    return digest[:6].hex()


# --- requests -------------------------------------------------------------------------------------------------------


class AddUser(_ArrayStruct, frozen=True, tag="add user"):
    """Define a user."""

    user: str
    account: Account


class RemoveUser(_ArrayStruct, frozen=True, tag="remove user"):
    """Remove a user with its roles and tokens."""

    user: str


class AddToken(_ArrayStruct, frozen=True, tag="add token"):
    """Add a token to a user."""

    user: str
    digest: Digest


class RevokeToken(_ArrayStruct, frozen=True, tag="revoke token"):
    """Revoke one of a user's tokens."""

    user: str
    id: str


class GrantRole(_ArrayStruct, frozen=True, tag="grant role"):
    """Grant a role to a user."""

    user: str
    role: Role


class RevokeRole(_ArrayStruct, frozen=True, tag="revoke role"):
    """Revoke a role from a user."""

    user: str
    role: Role


class RemoveAllUsers(_ArrayStruct, frozen=True, tag="remove all users"):
    """Remove all users, which turns access control off."""


AccessChange: TypeAlias = AddUser | RemoveUser | AddToken | RevokeToken | GrantRole | RevokeRole | RemoveAllUsers


class AccessRequest(_ArrayStruct, frozen=True):
    """The body of an ACCESS request. Without a change it only lists the users."""

    change: AccessChange | None = None
    id: int = 0  # random; the same in each attempt


class AccessReply(_ArrayStruct, frozen=True):
    """The answer to an ACCESS request."""

    users: tuple[User, ...]
    lagging: tuple[NodeId, ...] = ()  # members that have not confirmed the change, and may go by the former rules


_decode_request: Decoder[AccessRequest] = decoder_of(
    AccessRequest, "malformed user management request", InvalidArgument
)
_decode_rules: Decoder[Rules] = decoder_of(Rules, "malformed access rules")


def decode_access(body: bytes) -> AccessRequest:
    """Decode the body of an ACCESS request. Raises InvalidArgument if it is malformed."""
    request = _decode_request(body)
    if request.change is not None:
        check_change(request.change)
        if not request.id:
            raise InvalidArgument("a user management request has no id: give each request a random nonzero id")
    return request


def check_change(change: AccessChange) -> None:
    """Raise InvalidArgument for an invalid name, id or role. The message omits the value, which may be a token."""
    if not isinstance(change, RemoveAllUsers) and not _matches(_NAME_PATTERN, change.user):
        raise InvalidArgument(
            "invalid user name: use up to 64 letters, digits, '_', '.', '@' or '-', starting with a letter or digit"
        )
    if isinstance(change, RevokeToken) and not _matches(_TOKEN_ID_PATTERN, change.id):
        raise InvalidArgument("invalid token id: give the 12 characters that `aegis auth token list` prints")
    roles = (change.role,) if isinstance(change, GrantRole | RevokeRole) else ()
    for role in change.account.roles if isinstance(change, AddUser) else roles:
        if role.level not in get_args(Level):
            raise InvalidArgument("invalid role: give 'read', 'write' or 'admin'")
        if len(role.prefix) > PREFIX_BYTES_MAX:
            raise LimitExceeded(
                "a role's prefix", len(role.prefix), PREFIX_BYTES_MAX, key=role.prefix, remedy="shorten it"
            )


def _matches(pattern: re.Pattern[str], text: Any) -> bool:
    """Return whether `text` is a string that matches `pattern`."""
    return isinstance(text, str) and pattern.fullmatch(text) is not None


def describe_change(change: AccessChange) -> str:
    """Return a change in a few words, with tokens named by their ids."""
    match change:
        case AddUser(user, account):
            given = [*(f"role {each}" for each in account.roles), *(f"token {token_id(d)}" for d in account.digests)]
            return ", ".join([f"add user {user}", *given])
        case RemoveUser(user):
            return f"remove user {user}"
        case AddToken(user, digest):
            return f"add token {token_id(digest)} for {user}"
        case RevokeToken(user, id):
            return f"revoke token {id} of {user}"
        case GrantRole(user, role):
            return f"grant role {role} to {user}"
        case RevokeRole(user, role):
            return f"revoke role {role} from {user}"
        case RemoveAllUsers():
            return "remove all users"


# --- rules ----------------------------------------------------------------------------------------------------------


def decode_rules(encoded: bytes) -> Rules:
    """Return the rules in `Configuration.access`. Raises ProtocolError for other bytes."""
    return _decode_rules(encoded) if encoded else Rules()


def list_users(encoded: bytes) -> tuple[User, ...]:
    """Return the users of encoded rules, ordered by name."""
    accounts = sorted(decode_rules(encoded).accounts.items())
    return tuple(User(name, each.roles, tuple(map(token_id, each.digests))) for name, each in accounts)


def change_rules(encoded: bytes, change: AccessChange, change_id: int) -> bytes:
    """Return the encoded rules after `change`. Raises ChangeRefused if it can't be made, or would lock admins out."""
    rules = decode_rules(encoded)
    if change_id in rules.changes:
        return encoded
    if isinstance(change, RemoveAllUsers):
        return b""
    accounts = dict(rules.accounts)
    if isinstance(change, AddUser):
        if change.user in accounts:
            raise ChangeRefused(f"user {change.user} already exists: grant it roles, or add a token")
        accounts[change.user] = change.account
    elif change.user not in accounts:
        raise ChangeRefused(f"there is no user {change.user}: see `aegis auth user list`")
    elif isinstance(change, RemoveUser):
        del accounts[change.user]
    else:
        accounts[change.user] = _change_account(accounts[change.user], change)
    _check_accounts(accounts, is_first=not encoded)
    changed = msgspec.msgpack.encode(Rules(accounts, (*rules.changes, change_id)[-_CHANGES_KEPT:]))
    if len(changed) > RULES_BYTES_MAX and isinstance(change, AddUser | AddToken | GrantRole):
        raise ChangeRefused(
            f"the access rules would have {len(changed):,} bytes, the limit is {RULES_BYTES_MAX:,}: remove users, "
            "tokens or roles first"
        )
    return changed


def _change_account(account: Account, change: AddToken | RevokeToken | GrantRole | RevokeRole) -> Account:
    """Return an account after `change`. Raises ChangeRefused if it lacks what is to be revoked."""
    if isinstance(change, AddToken):
        return replace(account, digests=tuple(dict.fromkeys((*account.digests, change.digest))))
    if isinstance(change, GrantRole):
        return replace(account, roles=tuple(dict.fromkeys((*account.roles, change.role))))
    if isinstance(change, RevokeRole):
        if change.role not in account.roles:
            raise ChangeRefused(f"{change.user} has no role {change.role}: see `aegis auth role list`")
        return replace(account, roles=tuple(each for each in account.roles if each != change.role))
    if change.id not in map(token_id, account.digests):
        raise ChangeRefused(f"{change.user} has no token {change.id}: see `aegis auth token list`")
    return replace(account, digests=tuple(each for each in account.digests if token_id(each) != change.id))


def _check_accounts(accounts: dict[str, Account], *, is_first: bool) -> None:
    """Raise ChangeRefused if users share a token, or no admin of the whole cluster has one."""
    digests = [digest for account in accounts.values() for digest in account.digests]
    if len(set(digests)) < len(digests):
        raise ChangeRefused("this token already belongs to another user: create a new one")
    if not any(CLUSTER_ADMIN in account.roles and account.digests for account in accounts.values()):
        raise ChangeRefused(
            "the first user needs a token and the role admin without a prefix: aegis auth user add NAME --role admin"
            if is_first
            else (
                "this change would leave no cluster admin with a token: add another admin or token first, or disable "
                "authentication with `aegis auth disable`"
            )
        )
