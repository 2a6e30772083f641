"""Administrative requests and replies: membership changes, leadership transfers, leases and the member list."""

from typing import Final, TypeAlias

import msgspec

from aegis_replication._base.arguments import encoding_text
from aegis_replication._base.ids import NodeId
from aegis_replication._base.typed_decoders import Decoder, decoder_of
from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.consensus.messages import MemberChange
from aegis_replication._core.protocol.management import EnableShards
from aegis_replication.errors import (
    AegisError,
    ChangePending,
    ChangeRefused,
    InvalidArgument,
    LearnerLags,
    MemberExists,
    NoPeerPort,
    UnknownMember,
    WouldLoseQuorum,
)

WAITING_MAX: Final = 1_000
"""How many operators' requests may wait in one group. The next one is refused."""


class Members(msgspec.Struct, frozen=True, gc=False, array_like=True, tag="members"):
    """List the members and their replication progress."""


class Transfer(msgspec.Struct, frozen=True, gc=False, array_like=True, tag="transfer"):
    """Transfer leadership to `target`, or to the most suitable other voter if `target` is None."""

    target: NodeId | None = None


class ChooseCopy(msgspec.Struct, frozen=True, gc=False, array_like=True, tag="choose"):
    """Make `target` the leader, and have the replicas that differ take its state."""

    target: NodeId
    order: int  # drawn by the client, so that a repeated request replaces no state twice


class Jointly(msgspec.Struct, frozen=True, array_like=True, tag="jointly"):
    """Perform a change through a joint configuration, even if a single step would suffice."""

    change: MemberChange


class SetLease(msgspec.Struct, frozen=True, gc=False, array_like=True, tag="lease"):
    """Enable or disable lease reads on the group's leader."""

    is_on: bool


class ChangeSettings(msgspec.Struct, frozen=True, array_like=True, tag="settings"):
    """Change the cluster settings that `changes` sets."""

    changes: ClusterSettings


AdminRequest: TypeAlias = (
    MemberChange | Members | Transfer | ChooseCopy | Jointly | SetLease | ChangeSettings | EnableShards
)


class MemberRow(msgspec.Struct, frozen=True):
    """One member of a cluster, as the leader sees it."""

    # The names of the fields are API: `aegis node list -o json` prints them.

    node: NodeId
    role: str  # "voter", "learner", "joining" (a learner that will be a voter), "leaving" (a voter of the old half)
    is_leader: bool
    match_index: int  # the last log entry that is surely on its disk
    lag_entries: int  # so many entries it doesn't have yet
    is_level: bool  # whether it has caught up with the log, and none of its replicas is replaying
    silent_ms: float | None  # time since the leader heard it last; None: never
    replaces: NodeId | None  # the voter whose place it will take; None: it takes nobody's
    priority: int  # how much it wants to lead
    address: str  # where other nodes connect
    client_address: str  # where clients connect
    incarnation: str  # of its data directory, in hexadecimal; "" while unknown
    format_highest: int = 0  # the newest format that it can read and write; 0: it isn't connected and can't say
    refused: str = ""  # why the leader refuses its connections, and what to do; "": it doesn't


class MemberList(msgspec.Struct, frozen=True):
    """The members of a cluster, as its leader sees them. Returned by `Client.members` and by changes of members."""

    group: int
    leader: NodeId
    term: int
    configuration_index: int  # the log entry that made these nodes the members
    is_joint: bool  # whether a change of several voters is half done
    pending: str  # why no change can begin now; "" when one can
    members: tuple[MemberRow, ...]
    lease_ms: int = 0  # for how long voters that heard the leader elect nobody else; 0: leases are off
    format: int = 1  # of the log and snapshots; rises by itself when all members know the next one
    settings: ClusterSettings | None = None  # None: no cluster setting was ever set
    machines: tuple[str, ...] = ()  # the names of the leader's state machine and classes
    dismissed: dict[NodeId, str] = {}  # why the leader has removed learners whose data directories can't return

    def find(self, node: NodeId) -> MemberRow | None:
        """Return the row of `node`, or None if it isn't a member."""
        return next((row for row in self.members if row.node == node), None)


def encode_admin(request: AdminRequest) -> bytes:
    """Return the body of an ADMIN request."""
    with encoding_text("node or address"):
        return msgspec.msgpack.encode(request)


decode_admin: Decoder[AdminRequest] = decoder_of(AdminRequest, "not a request about members", InvalidArgument)
"""Decodes the body of an ADMIN request."""

decode_members: Decoder[MemberList] = decoder_of(MemberList, "malformed list of members")
"""Decodes the member list in a reply. Raises ProtocolError if it is malformed."""

_REFUSALS: Final[dict[str, type[AegisError]]] = {
    kind.__name__: kind
    for kind in (ChangePending, ChangeRefused, LearnerLags, MemberExists, NoPeerPort, UnknownMember, WouldLoseQuorum)
}


def refusal(name: str, text: str) -> AegisError:
    """Rebuild the error with which a leader refused a change, from its class name and message."""
    return _REFUSALS.get(name, ChangeRefused)(text)
