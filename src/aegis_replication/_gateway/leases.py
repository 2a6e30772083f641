"""etcd's Lease service. Leases are state of the cluster, so any gateway can renew them."""

import asyncio
import secrets
from typing import Final

from aegis_replication._gateway import statuses
from aegis_replication._gateway.backend import Backend
from aegis_replication._gateway.requests import unsigned_lease
from aegis_replication._gateway.schema import Proto, Stream, pb
from aegis_replication._gateway.statuses import EtcdError
from aegis_replication.errors import Retryable
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX
from aegis_replication.state_machine.coordination import (
    LEASE_TTL_MS_MAX,
    LEASES_PER_RENEWAL_MAX,
    Grant,
    Header,
    Lease,
    LeaseKeys,
    LeasePage,
    Leases,
    Renew,
    Revoke,
)
from aegis_replication.state_machine.limits import INTEGER_HIGHEST
from aegis_replication.state_machine.txn import signed_lease

TTL_SECONDS_MIN: Final = 2
"""etcd raises a shorter TTL to this one."""


async def grant(backend: Backend, request: Proto) -> Proto:
    """Serve LeaseGrant."""
    id, ttl = request.ID or 1 + secrets.randbelow(INTEGER_HIGHEST), max(request.TTL, TTL_SECONDS_MIN)
    if ttl * 1000 > LEASE_TTL_MS_MAX:
        raise EtcdError(statuses.TTL_TOO_LARGE)
    if not await backend.call_as_lease_owner(Grant(unsigned_lease(id), ttl * 1000)):
        raise EtcdError(statuses.LEASE_EXISTS)
    return backend.stamp(pb.LeaseGrantResponse(ID=id, TTL=ttl), await _header_after_write(backend))


async def revoke(backend: Backend, request: Proto) -> Proto:
    """Serve LeaseRevoke."""
    if not request.ID or not await backend.call_as_lease_owner(Revoke(unsigned_lease(request.ID))):
        raise EtcdError(statuses.LEASE_NOT_FOUND)
    return backend.stamp(pb.LeaseRevokeResponse(), await _header_after_write(backend))


async def keep_alive(backend: Backend, stream: Stream) -> None:
    """Serve LeaseKeepAlive. The requests that arrive during one renewal share the next command."""
    waiting: asyncio.Queue[int] = asyncio.Queue(LEASES_PER_RENEWAL_MAX - 1)

    async def renew() -> None:
        while True:
            ids = [await waiting.get()]
            ids += [waiting.get_nowait() for _ in range(waiting.qsize())]
            header = await backend.header()  # read first, so that a renewed lease was alive at this revision
            ttls_ms = iter(await backend.call_as_lease_owner(Renew(tuple(unsigned_lease(id) for id in ids if id))))
            for id in ids:
                ttl = next(ttls_ms) // 1000 if id else 0
                await stream.send(backend.stamp(pb.LeaseKeepAliveResponse(ID=id, TTL=ttl), header))
                waiting.task_done()

    async with asyncio.TaskGroup() as tasks:
        renewing = tasks.create_task(renew())
        async for request in stream.requests:
            await waiting.put(request.ID)
        await waiting.join()
        renewing.cancel()


async def time_to_live(backend: Backend, request: Proto) -> Proto:
    """Serve LeaseTimeToLive. An unknown lease has the TTL -1."""
    header, lease = await find_lease(backend, request.ID)
    response = pb.LeaseTimeToLiveResponse(ID=request.ID, TTL=-1)
    if lease is not None:
        response.TTL = max(lease.deadline_ms - header.lease_clock_ms - 1, 0) // 1000
        response.grantedTTL = lease.ttl_ms // 1000
        cursor = b"" if request.keys else None
        while cursor is not None:
            page = await backend.read(LeaseKeys(lease.id, cursor))
            response.keys.extend(page.keys)
            cursor = page.cursor
    return backend.stamp(response, header)


async def list_leases(backend: Backend, request: Proto) -> Proto:
    """Serve LeaseLeases, in the order of expiry."""
    page: LeasePage = await backend.call_as_lease_owner(Leases(1, KEYS_PER_REPLY_MAX))
    leases = page.leases
    while page.cursor is not None:
        page = await backend.call_as_lease_owner(Leases(page.cursor, KEYS_PER_REPLY_MAX))
        leases += page.leases
    leases.sort(key=lambda lease: lease.deadline_ms)
    return backend.stamp(pb.LeaseLeasesResponse(leases=[{"ID": signed_lease(each.id)} for each in leases]), page.header)


async def find_lease(backend: Backend, id: int) -> tuple[Header, Lease | None]:
    """Return the current header, and the user's lease with etcd's `id` if it exists."""
    page: LeasePage = await backend.call_as_lease_owner(Leases(unsigned_lease(id) or 1, 1))
    return page.header, next((lease for lease in page.leases if signed_lease(lease.id) == id), None)


async def _header_after_write(backend: Backend) -> Header:
    """Return the current header. A failure is reported as a timeout, because the write has been applied."""
    try:
        return await backend.header()
    except Retryable:
        raise EtcdError(statuses.TIMED_OUT) from None
