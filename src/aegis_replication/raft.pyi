# What type checkers see of raft.py, which imports RaftNode at its first use.

from aegis_replication._base.ids import NodeId as NodeId
from aegis_replication._core.consensus.changes import AddLearner as AddLearner
from aegis_replication._core.consensus.changes import Demote as Demote
from aegis_replication._core.consensus.changes import MemberChange as MemberChange
from aegis_replication._core.consensus.changes import Promote as Promote
from aegis_replication._core.consensus.changes import Remove as Remove
from aegis_replication._core.consensus.changes import Replace as Replace
from aegis_replication._core.consensus.changes import SetAddress as SetAddress
from aegis_replication._core.consensus.config import RaftConfig as RaftConfig
from aegis_replication._core.consensus.messages import AppendEntries as AppendEntries
from aegis_replication._core.consensus.messages import AppendReply as AppendReply
from aegis_replication._core.consensus.messages import InstallSnapshot as InstallSnapshot
from aegis_replication._core.consensus.messages import Message as Message
from aegis_replication._core.consensus.messages import RequestVote as RequestVote
from aegis_replication._core.consensus.messages import SnapshotReply as SnapshotReply
from aegis_replication._core.consensus.messages import VoteReply as VoteReply
from aegis_replication._core.consensus.output import Output as Output
from aegis_replication._core.consensus.output import RoleChanged as RoleChanged
from aegis_replication._core.consensus.raft import Raft as Raft
from aegis_replication._raft_node import RaftNode as RaftNode
from aegis_replication.state_machine.commands import Get as Get
from aegis_replication.state_machine.commands import Put as Put

__all__ = [
    "RaftNode",
    "RaftConfig",
    "NodeId",
    "Put",
    "Get",
    "RequestVote",
    "VoteReply",
    "AppendEntries",
    "AppendReply",
    "InstallSnapshot",
    "SnapshotReply",
    "Message",
    "Raft",
    "Output",
    "RoleChanged",
    "MemberChange",
    "AddLearner",
    "Promote",
    "Demote",
    "Remove",
    "Replace",
    "SetAddress",
]
