"""The role that each request needs. A request that isn't understood here is for the cluster's admins only."""

import re
from typing import Any, Final, NamedTuple

import msgspec

from aegis_replication._core.auth.rights import NodeRights, Rights
from aegis_replication._core.auth.rules import GrantRole, RevokeRole, decode_access
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import Members, decode_admin
from aegis_replication._core.protocol.management import Describe, decode_management
from aegis_replication._core.transactions.commands import (
    IGNORING_LOCKS,
    Commit,
    Prepare,
    Resolution,
    Unsettled,
    Vote,
    place_of,
)
from aegis_replication._core.transactions.engine_steps import decode_step
from aegis_replication._core.transactions.message_sets import AnyCommand, AnyQuery
from aegis_replication._core.transactions.reservations import Reserve, decode_reserve
from aegis_replication._keys.indexes.lookups import Join
from aegis_replication.errors import UNDECODABLE, InvalidArgument, ProtocolError
from aegis_replication.state_machine._requests import MAY_WAIT
from aegis_replication.state_machine._sql_query import SQL_PREFIX
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.commands import Get, Put
from aegis_replication.state_machine.coordination import HistoryCommand, LeaseCommand, LeaseKeys, Leases
from aegis_replication.state_machine.index_commands import is_defaults_key
from aegis_replication.state_machine.message import NO_KEYS, Message
from aegis_replication.state_machine.own import ENVELOPE_PREFIXES

_QUOTED_KEY_BYTES_MAX: Final = 60
_CLUSTER_ADMIN_TEXT: Final = "admin on the whole cluster"

_KEY_COMMAND_DECODER: Final = msgspec.msgpack.Decoder(SessionCommand[AnyCommand | None])
_USER_COMMAND_DECODER: Final = msgspec.msgpack.Decoder(SessionCommand[msgspec.Raw])
_KEY_QUERY_DECODER: Final = msgspec.msgpack.Decoder(AnyQuery)
_WRAPPERS: Final = b"|".join(map(re.escape, (IGNORING_LOCKS, *ENVELOPE_PREFIXES, MAY_WAIT)))
_SQL_QUERY: Final = re.compile(b"(?:%s)*+%s" % (_WRAPPERS, re.escape(SQL_PREFIX)))


class _ObjectRequest(msgspec.Struct, array_like=True):
    """The fields that every object request starts with. In a listing, the name is a prefix."""

    tag: str
    name: str


_OBJECT_REQUEST_DECODER: Final = msgspec.msgpack.Decoder(_ObjectRequest)


class Denial(NamedTuple):
    """The reply to a request that fails authorization."""

    status: int
    detail: Any
    is_failure: bool = True  # False: honest clients meet it too, and go on by themselves


def is_topology_request(kind: int, body: bytes) -> bool:
    """Return whether a request only reads the topology (nodes, members or shards), which every client needs."""
    try:
        if kind == wire.ADMIN:
            return isinstance(decode_admin(body), Members)
        if kind == wire.MANAGE:
            return isinstance(decode_management(body), Describe)
    except InvalidArgument:
        return False
    return kind in wire.REQUESTS and wire.REQUESTS[kind].public


class Permissions:
    """The authorization checks of one cluster. `has_keys` is false if the cluster replicates a user's own machine."""

    def __init__(self, *, has_keys: bool, is_sharded: bool) -> None:
        self._has_keys = has_keys
        self._generation_prefix_bytes = wire.GENERATION.size if is_sharded else 0

    def check(self, rights: Rights, kind: int, body: bytes) -> Denial | None:
        """Return the denial of a user's request, or None if the request is allowed."""
        if rights.is_cluster_admin:
            return None
        try:
            if isinstance(rights, NodeRights) and kind == wire.ADMIN and rights.allows_without_role(decode_admin(body)):
                return None
            if kind == wire.COMMAND:
                return self._check_command(rights, body[self._generation_prefix_bytes :])
            if self._has_keys and kind in (wire.QUERY, wire.READ):
                query = body[self._generation_prefix_bytes :]
                return _check_query(rights, query if kind == wire.QUERY else wire.decode_read(query)[1])
            lacking = self._missing_role(rights, kind, body)
        except (*UNDECODABLE, InvalidArgument, ProtocolError):
            lacking = f"{_CLUSTER_ADMIN_TEXT}, which a malformed or unknown request needs"
        return _denial_for(rights, lacking) if lacking else None

    def _missing_role(self, rights: Rights, kind: int, body: bytes) -> str:
        """Return the role that a user lacks for a request other than a command; "" if it lacks none."""
        if kind in (wire.QUERY, wire.READ):
            query = body[self._generation_prefix_bytes :]
            if _SQL_QUERY.match(query if kind == wire.QUERY else wire.decode_read(query)[1]):
                return _CLUSTER_ADMIN_TEXT
            return "" if rights.read.has(b"") else "read without a prefix"
        if kind in wire.OBJECT_KINDS:
            request = _OBJECT_REQUEST_DECODER.decode(body)
            if request.tag not in ("open", "update", "query", "wait", "list"):
                return _CLUSTER_ADMIN_TEXT
            name = request.name.encode()
            level, allowed = ("write", rights.write) if kind == wire.OBJECT_UPDATE else ("read", rights.read)
            return "" if allowed.has(name) else f"{level} on {_quote_key(name)}"
        if kind == wire.WITHDRAW:
            session, _ = wire.decode_withdrawal(body)
            return "" if not session or session.startswith(rights.session_prefix) else _CLUSTER_ADMIN_TEXT
        if kind == wire.RESERVE:
            return _missing_role_for_keys(rights, decode_reserve(body)) if rights.read.prefixes else "read on any keys"
        if kind == wire.ACCESS:
            change = decode_access(body).change
            if isinstance(change, GrantRole | RevokeRole) and (prefix := change.role.prefix):
                return "" if rights.admin.has(prefix) else f"admin on {_quote_key(prefix)}"
            return "" if change is None and rights.admin.prefixes else _CLUSTER_ADMIN_TEXT
        return "" if is_topology_request(kind, body) else _CLUSTER_ADMIN_TEXT

    def _check_command(self, rights: Rights, body: bytes) -> Denial | None:
        """Check a command's keys, session and transactions, and return the denial if there is one."""
        if not self._has_keys:
            session, sequence, _, raw = _USER_COMMAND_DECODER.decode(body)
            if not rights.write.has(b""):
                return _denial_for(rights, "write without a prefix")
            return _check_session(rights, session, sequence) or _check_engine_step(rights, raw)
        session, sequence, _, command = _KEY_COMMAND_DECODER.decode(body)
        if type(command) is Put and rights.write.has(command.key):
            return _check_session(rights, session, sequence)
        if isinstance(command, HistoryCommand):
            return _denial_for(rights, _CLUSTER_ADMIN_TEXT)
        if isinstance(command, LeaseCommand):
            if not rights.write.prefixes:
                return _denial_for(rights, "write on any keys")
            return _check_session(rights, session, sequence) or _check_owner(rights, command.owner)
        # Readers may open sessions: their transactions are validated by batches of conditions.
        if lacking := _missing_role_for_keys(rights, command) if rights.read.prefixes else "write on any keys":
            return _denial_for(rights, lacking)._replace(is_failure=not _records_defaults(rights, command))
        return _check_session(rights, session, sequence) or _check_transactions(rights, command)


def _records_defaults(rights: Rights, command: Message | None) -> bool:
    """Return whether a command writes only the defaults of an index that the user may read.

    A client doesn't know its roles, so that of a reader tries this after it has checked the index.
    """
    touched = NO_KEYS if command is None else command.footprint()
    if touched.cleared or touched.scanned or not touched.written:
        return False
    return all(map(is_defaults_key, touched.written)) and all(map(rights.read.has, (*touched.written, *touched.read)))


def _check_query(rights: Rights, query: bytes) -> Denial | None:
    """Return the denial of a key-value query, or None if it is allowed."""
    asked = _KEY_QUERY_DECODER.decode(query)
    if type(asked) is Get and rights.read.has(asked.key):
        return None
    if type(asked) is Leases:
        return _check_owner(rights, asked.owner)
    if type(asked) is LeaseKeys:
        return _denial_for(rights, _CLUSTER_ADMIN_TEXT)
    if type(asked) is Unsettled and not rights.read.has(b""):  # its result names locked keys
        return _denial_for(rights, "read without a prefix")
    lacking = _missing_role_for_keys(rights, asked)
    if lacking and type(asked) is Join:  # the client goes on with plain reads, which need a role only for the matches
        return _denial_for(rights, lacking)._replace(is_failure=bool(_missing_role_for_keys(rights, asked.entries)))
    return _denial_for(rights, lacking) if lacking else None


def _check_owner(rights: Rights, owner: bytes) -> Denial | None:
    """Deny a request about the leases of another owner. The denial tells the client which owner to name."""
    if owner == rights.session_prefix:
        return None
    why = (
        f"the leases of user {rights.user} have the owner {rights.session_prefix.hex()}: only an admin can specify "
        "another owner"
    )
    return Denial(wire.DENIED, (why, rights.session_prefix), False)


def _missing_role_for_keys(rights: Rights, asked: Message | Reserve | None) -> str:
    """Return the role that a user lacks for the keys and ranges of a command or query; "" if it lacks none."""
    touched = NO_KEYS if asked is None else asked.footprint()  # None opens a session
    for level, allowed, keys, spans in (
        ("write", rights.write, touched.written, touched.cleared),
        ("read", rights.read, touched.read, touched.scanned),
    ):
        if forbidden := [key for key in keys if not allowed.has(key)]:
            return f"{level} on {_quote_key(min(forbidden))}"
        for start, end in spans:
            if not allowed.has_range(start, end):
                return (
                    f"{level} on all keys from {_quote_key(start)} to {'the last' if end is None else _quote_key(end)}"
                )
    return ""


def _check_session(rights: Rights, session: bytes, sequence: int) -> Denial | None:
    """Return a denial if the session is not the user's own. The client then opens a new session."""
    if not session or session.startswith(rights.session_prefix):
        return None
    if sequence:
        return Denial(
            wire.SESSION_EXPIRED, f"this session does not belong to user {rights.user}: open a new one", False
        )
    why = f"sessions of user {rights.user} begin with {rights.session_prefix.hex()}: open one with that prefix"
    return Denial(wire.DENIED, (why, rights.session_prefix), False)


def _check_transactions(rights: Rights, command: Any) -> Denial | None:
    """Return a denial if a two-phase commit command refers to another user's transaction."""

    def is_own(transaction: bytes) -> bool:
        """Return whether the Commit of `transaction` has a session of this user."""
        return place_of(transaction)[1].startswith(rights.session_prefix)

    if isinstance(command, Prepare | Commit) and not is_own(command.transaction):
        return Denial(wire.OK, Vote("abandoned"), False)  # it may be from before the first user, and is tried again
    if isinstance(command, Resolution) and not all(is_own(transaction) for transaction, _ in command.items):
        return _denial_for(rights, f"{_CLUSTER_ADMIN_TEXT}, which is needed to resolve other users' transactions")
    return None


def _check_engine_step(rights: Rights, command: msgspec.Raw) -> Denial | None:
    """Check a command for an own machine as `_check_transactions` does, if it is a step of two-phase commit."""
    try:
        return _check_transactions(rights, decode_step(command))
    except UNDECODABLE:
        return None


def _denial_for(rights: Rights, role: str) -> Denial:
    """Return the denial for a user who lacks `role`."""
    if isinstance(rights, NodeRights):
        return Denial(wire.DENIED, (rights.explain_denial(), b""))
    return Denial(wire.DENIED, (f"user {rights.user} lacks the role {role}: an admin can grant it", b""))


def _quote_key(key: bytes) -> str:
    """Return an escaped and quoted prefix of a key, for error messages."""
    return repr(key[:_QUOTED_KEY_BYTES_MAX])[1:]
