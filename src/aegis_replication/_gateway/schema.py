"""The protobuf messages of the etcd v3 API. A private descriptor pool keeps them apart from those of etcd clients."""

from collections.abc import AsyncIterator, Awaitable, Callable
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, TypeAlias

from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

Proto: TypeAlias = Any
"""An instance of a class in `pb`."""


class Stream(NamedTuple):
    """Both directions of a call. `send` waits while the caller doesn't read, and allows one sender at a time."""

    requests: AsyncIterator[Proto]
    send: Callable[[Proto], Awaitable[None]]
    requires_leader: bool = False  # whether the stream ends when the cluster has no leader


PACKAGE: Final = "etcdserverpb"

# A field is NUMBER:NAME:TYPE. TYPE* is repeated, and TYPE? belongs to the message's oneof, which is named "choice".
# Field 1 of every response is its header.
_MESSAGES: Final = {
    "ResponseHeader": "1:cluster_id:uint64 2:member_id:uint64 3:revision:int64 4:raft_term:uint64",
    "KeyValue": "1:key:bytes 2:create_revision:int64 3:mod_revision:int64 4:version:int64 5:value:bytes 6:lease:int64",
    "RangeRequest": """1:key:bytes 2:range_end:bytes 3:limit:int64 4:revision:int64 5:sort_order:SortOrder
        6:sort_target:SortTarget 7:serializable:bool 8:keys_only:bool 9:count_only:bool 10:min_mod_revision:int64
        11:max_mod_revision:int64 12:min_create_revision:int64 13:max_create_revision:int64""",
    "RangeResponse": "2:kvs:KeyValue* 3:more:bool 4:count:int64",
    "PutRequest": "1:key:bytes 2:value:bytes 3:lease:int64 4:prev_kv:bool 5:ignore_value:bool 6:ignore_lease:bool",
    "PutResponse": "2:prev_kv:KeyValue",
    "DeleteRangeRequest": "1:key:bytes 2:range_end:bytes 3:prev_kv:bool",
    "DeleteRangeResponse": "2:deleted:int64 3:prev_kvs:KeyValue*",
    "Compare": """1:result:CompareResult 2:target:CompareTarget 3:key:bytes 4:version:int64? 5:create_revision:int64?
        6:mod_revision:int64? 7:value:bytes? 8:lease:int64? 64:range_end:bytes""",
    "RequestOp": """1:request_range:RangeRequest? 2:request_put:PutRequest? 3:request_delete_range:DeleteRangeRequest?
        4:request_txn:TxnRequest?""",
    "ResponseOp": """1:response_range:RangeResponse? 2:response_put:PutResponse?
        3:response_delete_range:DeleteRangeResponse? 4:response_txn:TxnResponse?""",
    "TxnRequest": "1:compare:Compare* 2:success:RequestOp* 3:failure:RequestOp*",
    "TxnResponse": "2:succeeded:bool 3:responses:ResponseOp*",
    "CompactionRequest": "1:revision:int64 2:physical:bool",
    "CompactionResponse": "",
    "Event": "1:type:EventType 2:kv:KeyValue 3:prev_kv:KeyValue",
    "WatchRequest": """1:create_request:WatchCreateRequest? 2:cancel_request:WatchCancelRequest?
        3:progress_request:WatchProgressRequest?""",
    "WatchCreateRequest": """1:key:bytes 2:range_end:bytes 3:start_revision:int64 4:progress_notify:bool
        5:filters:FilterType* 6:prev_kv:bool 7:watch_id:int64 8:fragment:bool""",
    "WatchCancelRequest": "1:watch_id:int64",
    "WatchProgressRequest": "",
    "WatchResponse": """2:watch_id:int64 3:created:bool 4:canceled:bool 5:compact_revision:int64 6:cancel_reason:string
        7:fragment:bool 11:events:Event*""",
    "LeaseGrantRequest": "1:TTL:int64 2:ID:int64",
    "LeaseGrantResponse": "2:ID:int64 3:TTL:int64 4:error:string",
    "LeaseRevokeRequest": "1:ID:int64",
    "LeaseRevokeResponse": "",
    "LeaseKeepAliveRequest": "1:ID:int64",
    "LeaseKeepAliveResponse": "2:ID:int64 3:TTL:int64",
    "LeaseTimeToLiveRequest": "1:ID:int64 2:keys:bool",
    "LeaseTimeToLiveResponse": "2:ID:int64 3:TTL:int64 4:grantedTTL:int64 5:keys:bytes*",
    "LeaseStatus": "1:ID:int64",
    "LeaseLeasesRequest": "",
    "LeaseLeasesResponse": "2:leases:LeaseStatus*",
    "Member": "1:ID:uint64 2:name:string 3:peerURLs:string* 4:clientURLs:string* 5:isLearner:bool",
    "MemberListRequest": "1:linearizable:bool",
    "MemberListResponse": "2:members:Member*",
    "DowngradeInfo": "1:enabled:bool 2:targetVersion:string",
    "StatusRequest": "",
    "StatusResponse": """2:version:string 3:dbSize:int64 4:leader:uint64 5:raftIndex:uint64 6:raftTerm:uint64
        7:raftAppliedIndex:uint64 8:errors:string* 9:dbSizeInUse:int64 10:isLearner:bool 11:storageVersion:string
        12:dbSizeQuota:int64 13:downgradeInfo:DowngradeInfo""",
    "AlarmMember": "1:memberID:uint64 2:alarm:AlarmType",
    "AlarmRequest": "1:action:AlarmAction 2:memberID:uint64 3:alarm:AlarmType",
    "AlarmResponse": "2:alarms:AlarmMember*",
    "AuthenticateRequest": "1:name:string 2:password:string",
    "AuthenticateResponse": "2:token:string",
    "AuthStatusRequest": "",
    "AuthStatusResponse": "2:enabled:bool 3:authRevision:uint64",
    "LockRequest": "1:name:bytes 2:lease:int64",
    "LockResponse": "2:key:bytes",
    "UnlockRequest": "1:key:bytes",
    "UnlockResponse": "",
    "LeaderKey": "1:name:bytes 2:key:bytes 3:rev:int64 4:lease:int64",
    "CampaignRequest": "1:name:bytes 2:lease:int64 3:value:bytes",
    "CampaignResponse": "2:leader:LeaderKey",
    "ProclaimRequest": "1:leader:LeaderKey 2:value:bytes",
    "ProclaimResponse": "",
    "LeaderRequest": "1:name:bytes",
    "LeaderResponse": "2:kv:KeyValue",
    "ResignRequest": "1:leader:LeaderKey",
    "ResignResponse": "",
    "HealthCheckRequest": "1:service:string",
    "HealthStatus": "1:status:ServingStatus",
}

# The values of an enum are numbered from 0.
_ENUMS: Final = {
    "SortOrder": "NONE ASCEND DESCEND",
    "SortTarget": "KEY VERSION CREATE MOD VALUE",
    "CompareResult": "EQUAL GREATER LESS NOT_EQUAL",
    "CompareTarget": "VERSION CREATE MOD VALUE LEASE",
    "EventType": "PUT DELETE",
    "FilterType": "NOPUT NODELETE",
    "AlarmAction": "GET ACTIVATE DEACTIVATE",
    "AlarmType": "NONE NOSPACE CORRUPT",
    "ServingStatus": "UNKNOWN SERVING NOT_SERVING SERVICE_UNKNOWN",
}


def _build_classes() -> SimpleNamespace:
    """Return a namespace with the class of each message."""
    file = FileDescriptorProto(name="etcd.proto", package=PACKAGE, syntax="proto3")
    for name, fields in _MESSAGES.items():
        message = file.message_type.add(name=name)
        if "?" in fields:
            message.oneof_decl.add(name="choice")
        if name.endswith("Response"):
            _add_field(message, "1", "header", "ResponseHeader")
        for field in fields.split():
            _add_field(message, *field.split(":"))
    classes = DescriptorPool().AddSerializedFile(file.SerializeToString()).message_types_by_name
    return SimpleNamespace(**{name: GetMessageClass(descriptor) for name, descriptor in classes.items()})


def _add_field(message: DescriptorProto, number: str, name: str, marked_type: str) -> None:
    """Add a field to a message. An enum is defined inside the message that uses it."""
    field, kind = message.field.add(name=name, number=int(number)), marked_type.rstrip("*?")
    field.label = field.LABEL_REPEATED if marked_type.endswith("*") else field.LABEL_OPTIONAL
    if marked_type.endswith("?"):
        field.oneof_index = 0
    if kind in _MESSAGES:
        field.type, field.type_name = field.TYPE_MESSAGE, f".{PACKAGE}.{kind}"
    elif kind in _ENUMS:
        field.type, field.type_name = field.TYPE_ENUM, f".{PACKAGE}.{message.name}.{kind}"
        enum = message.enum_type.add(name=kind)
        for value, label in enumerate(_ENUMS[kind].split()):
            enum.value.add(name=label, number=value)
    else:
        field.type = FieldDescriptorProto.Type.Value(f"TYPE_{kind.upper()}")


pb: Final = _build_classes()
