"""MemberList, Status and Alarm. The members are the gateways, because clients connect to the listed URLs."""

from collections.abc import Sequence
from typing import Final

import xxhash
from grpc import StatusCode

from aegis_replication._core.protocol.status import parse_status
from aegis_replication._gateway import statuses
from aegis_replication._gateway.backend import Backend
from aegis_replication._gateway.schema import Proto, pb
from aegis_replication._gateway.statuses import EtcdError, Status

VERSION: Final = "3.6.0"
"""The version of etcd that the gateway reports. Clients choose paths and features by it."""


def member_id(url: str) -> int:
    """Return the member id of the gateway at `url`."""
    return xxhash.xxh3_64_intdigest(url.encode()) or 1


def describe_members(urls: Sequence[str]) -> Proto:
    """Return a MemberListResponse without a header. A gateway has no peer port, so its URL is also its peer URL."""
    response = pb.MemberListResponse()
    for url in sorted(urls, key=member_id):
        response.members.add(ID=member_id(url), name=url.partition("://")[2], peerURLs=[url], clientURLs=[url])
    return response


async def list_members(urls: Sequence[str], backend: Backend, request: Proto) -> Proto:
    """Serve MemberList."""
    return backend.stamp(describe_members(urls), await backend.header(is_serializable=not request.linearizable), 0)


async def report_status(urls: Sequence[str], backend: Backend, request: Proto) -> Proto:
    """Serve Status from the most advanced node. While the cluster has a leader, the first member stands for it."""
    header = await backend.header(is_serializable=True)
    reports = [parse_status(node.report) for node in await backend.client.status()]
    report = max(reports, key=lambda each: (each.home.is_leader, bool(each.groups), each.home.applied_index))
    group, disk = report.home, report.disk
    response = backend.stamp(pb.StatusResponse(version=VERSION, storageVersion=VERSION, downgradeInfo={}), header)
    response.raftTerm = response.header.raft_term
    response.raftIndex, response.raftAppliedIndex = group.committed_index, group.applied_index
    response.dbSize = disk.allocated_bytes or 1  # etcdctl divides by it
    response.dbSizeInUse, response.dbSizeQuota = disk.live_bytes, disk.size_bytes
    if group.leader:
        response.leader = min(map(member_id, urls))
    else:
        response.errors.append(statuses.NO_LEADER.text)
    if disk.full:
        response.errors.append(statuses.NO_SPACE.text)
    return response


async def list_alarms(backend: Backend, request: Proto) -> Proto:
    """Serve Alarm. The list is always empty."""
    if request.action != request.GET:
        raise EtcdError(Status(StatusCode.UNIMPLEMENTED, "aegis: there are no alarms to change: see `aegis status`"))
    return backend.stamp(pb.AlarmResponse(), await backend.header())
