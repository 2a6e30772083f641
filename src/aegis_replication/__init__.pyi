"""The public list, for type checkers; `__init__.py` loads the same names at their first use."""

from typing import Any, TypeAlias

from typing_extensions import TypeVar

from aegis_replication import cluster as cluster
from aegis_replication import config as config
from aegis_replication import crdt as crdt
from aegis_replication import errors as errors
from aegis_replication import events as events
from aegis_replication import hash as hash
from aegis_replication import log as log
from aegis_replication import partition as partition
from aegis_replication import raft as raft
from aegis_replication import shard as shard
from aegis_replication import simulation as simulation
from aegis_replication import state_machine as state_machine
from aegis_replication import storage as storage
from aegis_replication import sync as sync
from aegis_replication import testing as testing
from aegis_replication import transaction as transaction
from aegis_replication import transport as transport
from aegis_replication import vector_clock as vector_clock
from aegis_replication._base.options import ObjectLevel as ObjectLevel
from aegis_replication._base.options import ReadLevel as ReadLevel
from aegis_replication._base.options import WriteLevel as WriteLevel
from aegis_replication._client.batch import WriteBatch as WriteBatch
from aegis_replication._client.client import Client as Client
from aegis_replication._client.client import NodeStatus as NodeStatus
from aegis_replication._client.client import connect as connect
from aegis_replication._client.collections.codecs import Codec as Codec
from aegis_replication._client.collections.collection import Collection as Collection
from aegis_replication._client.collections.indexes.layout import Index as Index
from aegis_replication._client.collections.indexes.lookups import Interval as Interval
from aegis_replication._client.collections.indexes.maintenance import IndexProgress as IndexProgress
from aegis_replication._client.collections.indexes.maintenance import IndexReport as IndexReport
from aegis_replication._client.collections.pages import Entry as Entry
from aegis_replication._client.collections.pages import EntryPage as EntryPage
from aegis_replication._client.collections.round_trip import Lossy as Lossy
from aegis_replication._client.collections.schema import EntryChange as EntryChange
from aegis_replication._client.collections.streams import CollectionMirror as CollectionMirror
from aegis_replication._client.collections.streams import CollectionWatch as CollectionWatch
from aegis_replication._client.collections.views import CollectionBatch as CollectionBatch
from aegis_replication._client.collections.views import CollectionReader as CollectionReader
from aegis_replication._client.collections.views import CollectionTransaction as CollectionTransaction
from aegis_replication._client.coordination.election import Election as Election
from aegis_replication._client.coordination.election import Leader as Leader
from aegis_replication._client.coordination.lease import Lease as Lease
from aegis_replication._client.coordination.lock import Held as Held
from aegis_replication._client.coordination.lock import Lock as Lock
from aegis_replication._client.coordination.mirror import Mirror as Mirror
from aegis_replication._client.coordination.watch import Watch as Watch
from aegis_replication._client.objects.handle import ObjectHandle as ObjectHandle
from aegis_replication._client.queues.job import Job as Job
from aegis_replication._client.queues.queue import DeadLetter as DeadLetter
from aegis_replication._client.queues.queue import Queue as Queue
from aegis_replication._client.queues.queue import QueueStats as QueueStats
from aegis_replication._client.queues.queue import QueueTransaction as QueueTransaction
from aegis_replication._client.sharding.snapshot import Snapshot as Snapshot
from aegis_replication._core.consensus.config import RaftConfig as RaftConfig
from aegis_replication._core.coordination.client.feed import Change as Change
from aegis_replication._server.local import Database as Database
from aegis_replication._server.local import LocalCluster as LocalCluster
from aegis_replication._server.local import open as open
from aegis_replication._server.local import restore as restore
from aegis_replication.cluster import Cluster as Cluster
from aegis_replication.config import NodeConfig as NodeConfig
from aegis_replication.config import load_config as load_config
from aegis_replication.crdt import GCounter as GCounter
from aegis_replication.crdt import LWWRegister as LWWRegister
from aegis_replication.crdt import ORSet as ORSet
from aegis_replication.errors import AegisError as AegisError
from aegis_replication.errors import ChangePending as ChangePending
from aegis_replication.errors import ChangeRefused as ChangeRefused
from aegis_replication.errors import ClaimLost as ClaimLost
from aegis_replication.errors import CommandFailed as CommandFailed
from aegis_replication.errors import Compacted as Compacted
from aegis_replication.errors import ConfigError as ConfigError
from aegis_replication.errors import Conflict as Conflict
from aegis_replication.errors import CorruptRecord as CorruptRecord
from aegis_replication.errors import DeadlineExceeded as DeadlineExceeded
from aegis_replication.errors import DirectoryInUse as DirectoryInUse
from aegis_replication.errors import DiskFull as DiskFull
from aegis_replication.errors import IncompatibleVersion as IncompatibleVersion
from aegis_replication.errors import IndexNotReady as IndexNotReady
from aegis_replication.errors import InvalidArgument as InvalidArgument
from aegis_replication.errors import InvalidCommand as InvalidCommand
from aegis_replication.errors import InvalidValue as InvalidValue
from aegis_replication.errors import LeaseLost as LeaseLost
from aegis_replication.errors import LevelNotSupported as LevelNotSupported
from aegis_replication.errors import LimitExceeded as LimitExceeded
from aegis_replication.errors import NodeBehind as NodeBehind
from aegis_replication.errors import NodeFailed as NodeFailed
from aegis_replication.errors import NoPeerPort as NoPeerPort
from aegis_replication.errors import NotAcquired as NotAcquired
from aegis_replication.errors import NotAnInteger as NotAnInteger
from aegis_replication.errors import NotEnoughNodes as NotEnoughNodes
from aegis_replication.errors import NotEverywhere as NotEverywhere
from aegis_replication.errors import NotLeader as NotLeader
from aegis_replication.errors import OutcomeUnknown as OutcomeUnknown
from aegis_replication.errors import Overloaded as Overloaded
from aegis_replication.errors import PermissionDenied as PermissionDenied
from aegis_replication.errors import Refused as Refused
from aegis_replication.errors import Retryable as Retryable
from aegis_replication.errors import Settled as Settled
from aegis_replication.errors import StorageError as StorageError
from aegis_replication.errors import TransactionEnded as TransactionEnded
from aegis_replication.errors import Unauthenticated as Unauthenticated
from aegis_replication.errors import Unavailable as Unavailable
from aegis_replication.errors import UniqueViolation as UniqueViolation
from aegis_replication.errors import UnreadableResult as UnreadableResult
from aegis_replication.errors import WrongIdentity as WrongIdentity
from aegis_replication.errors import WrongObjectType as WrongObjectType
from aegis_replication.hash import HashRing as HashRing
from aegis_replication.hash import JumpHash as JumpHash
from aegis_replication.hash import RendezvousHash as RendezvousHash
from aegis_replication.raft import RaftNode as RaftNode
from aegis_replication.shard.catalog import Sharding as Sharding
from aegis_replication.state_machine._user.api import StateMachine as StateMachine
from aegis_replication.state_machine._user.api import command as command
from aegis_replication.state_machine._user.api import query as query
from aegis_replication.state_machine.commands import BatchResult as BatchResult
from aegis_replication.state_machine.commands import KeyValue as KeyValue
from aegis_replication.state_machine.commands import Page as Page
from aegis_replication.state_machine.commands import Swap as Swap
from aegis_replication.transaction import Transaction as Transaction
from aegis_replication.transaction import TransactionCoordinator as TransactionCoordinator
from aegis_replication.transaction import TwoPhaseCommit as TwoPhaseCommit
from aegis_replication.transport.tls import Tls as Tls
from aegis_replication.vector_clock import VectorClock as VectorClock

__version__: str

# state_machine/_user/signatures.py explains why a proxy has the type of its class.
_M = TypeVar("_M", bound=StateMachine, default=Any)
InstanceProxy: TypeAlias = type[_M]
MachineProxy: TypeAlias = type[_M]
