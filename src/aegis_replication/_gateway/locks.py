"""etcd's Lock and Election services, which share the key layout of the Go client's `concurrency` package.

Each caller puts the key NAME/LEASE, with the lease id in hexadecimal. The key that was created first owns the name.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, NamedTuple, cast

from msgspec.structs import replace

from aegis_replication._gateway import kv, leases, statuses
from aegis_replication._gateway.backend import Backend
from aegis_replication._gateway.feeds import RETRY_SECONDS
from aegis_replication._gateway.requests import span_of, unsigned_lease
from aegis_replication._gateway.schema import Proto, Stream, pb
from aegis_replication._gateway.statuses import EtcdError, Status
from aegis_replication.errors import AegisError, Compacted
from aegis_replication.state_machine.coordination import WAIT_MS_MAX, Changes, Header, KeyChange, WholeItem
from aegis_replication.state_machine.message import Span
from aegis_replication.state_machine.txn import ALWAYS, Compare, If, Outcome, Read, Remove, Txn, Write

DEFAULT_TTL_SECONDS: Final = 60
"""The TTL of the lease that a caller gets if it names none."""


class _QueuePosition(NamedTuple):
    """The place in a queue that a call got by putting its key."""

    header: Header  # its revision is the key's new version
    created: int
    is_first: bool


async def lock(backend: Backend, request: Proto) -> Proto:
    """Serve Lock."""
    _, owner, header = await _acquire(backend, request.name, request.lease, b"", statuses.SESSION_EXPIRED)
    return backend.stamp(pb.LockResponse(key=owner.key), header)


async def unlock(backend: Backend, request: Proto) -> Proto:
    """Serve Unlock."""
    return pb.UnlockResponse(header=(await kv.delete_range(backend, pb.DeleteRangeRequest(key=request.key))).header)


async def campaign(backend: Backend, request: Proto) -> Proto:
    """Serve Campaign. As in etcd, the header has the revision at which the caller joined the queue."""
    header, leader, _ = await _acquire(backend, request.name, request.lease, request.value, statuses.NOT_ELECTED)
    return backend.stamp(pb.CampaignResponse(leader=leader), header)


async def proclaim(backend: Backend, request: Proto) -> Proto:
    """Serve Proclaim. The key never loses its lease, even if the request names none."""
    leader = request.leader
    put = {"key": leader.key, "value": request.value, "lease": leader.lease, "ignore_lease": not leader.lease}
    response = await _apply_if_leader(backend, request, request_put=put)
    if not response.succeeded:
        raise EtcdError(statuses.NOT_ELECTED)
    return pb.ProclaimResponse(header=response.header)


async def resign(backend: Backend, request: Proto) -> Proto:
    """Serve Resign. It has no effect if the leadership has already ended."""
    response = await _apply_if_leader(backend, request, request_delete_range={"key": request.leader.key})
    return pb.ResignResponse(header=response.header)


async def get_leader(backend: Backend, request: Proto) -> Proto:
    """Serve Leader."""
    header, first = await kv.read(backend, _read_owner_step(request.name))
    if not first.items:
        raise EtcdError(statuses.NOBODY_ELECTED)
    return backend.stamp(_leader_response(*first.items[0]), header)


async def observe(backend: Backend, stream: Stream) -> None:
    """Serve Observe: send the current leader, each value that it proclaims, and then the same for its successors."""
    oldest, sent = _read_owner_step((await anext(stream.requests, pb.LeaderRequest())).name), None

    async def send(key: bytes, item: WholeItem, header: Header, revision: int) -> None:
        nonlocal sent
        if sent != (key, item):  # a leader is read again after a compaction
            sent = key, item
            await stream.send(backend.stamp(_leader_response(key, item), header, revision))

    while True:
        header, first = await backend.persist(partial(kv.read, backend, oldest), stream.requires_leader)
        leader = b""
        if first.items:
            leader, item = first.items[0]
            await send(leader, item, header, header.revision)
        span = span_of(leader, b"") if leader else (oldest.start, oldest.end)
        async with aclosing(_watch_changes(backend, span, header, stream.requires_leader)) as changes:
            async for change in changes:
                leader = leader or change.key
                if change.key == leader:
                    if change.after is None:
                        break
                    await send(leader, change.after, header, change.revision)


async def _acquire(
    backend: Backend, name: bytes, lease: int, value: bytes, lost: Status
) -> tuple[Header, Proto, Header]:
    """Join the queue of `name`, and wait for all earlier keys to be deleted, also throughout an outage.

    Returns the header after joining, the caller's LeaderKey, and a header at which it owned the name. Raises
    EtcdError(lost) if its key was deleted meanwhile. A call that fails or is cancelled leaves the queue.
    """
    lease = lease or (await leases.grant(backend, pb.LeaseGrantRequest(TTL=DEFAULT_TTL_SECONDS))).ID
    key = b"%b/%x" % (name, lease)
    put, read_own = Write(ALWAYS, key, value, unsigned_lease(lease), True), Read(ALWAYS, *span_of(key, b""))
    while True:
        joining = asyncio.create_task(_join_queue(backend, name, put))
        try:
            place = await asyncio.shield(joining)
            header = place.header
            if not place.is_first:
                await _wait_for_earlier_keys(backend, name, place.created)
                header, own = await backend.persist(partial(kv.read, backend, read_own))
                if [item.created for _, item in own.items] != [place.created]:
                    raise EtcdError(lost)
                if own.items[0][1].version != place.header.revision:
                    continue  # another call has put the key since, and could still delete it
        except AegisError, asyncio.CancelledError:
            with suppress(AegisError):  # the key was never put, or it ends with its lease
                await _leave_queue(backend, key, await joining)
            raise
        return place.header, pb.LeaderKey(name=name, key=key, rev=place.created, lease=lease), header


async def _join_queue(backend: Backend, name: bytes, put: Write) -> _QueuePosition:
    """Put a caller's key. An existing key keeps its place, but gets a new version, on which `_leave_queue` relies."""
    result = await backend.write_and_settle(Txn((put, _read_owner_step(name))))
    written, oldest = cast("list[Outcome]", kv.outcomes_of(result))
    created = written.items[0][1].created if written.items else written.revision
    return _QueuePosition(result.header, created, is_first=oldest.items[0][1].created == created)


async def _leave_queue(backend: Backend, key: bytes, place: _QueuePosition) -> None:
    """Delete the key of an abandoned call, unless it already owned the name, or a later call has put it again.

    An outage can delay the deletion until the caller has retried at any gateway, and has been granted the lock.
    """
    revision = place.header.revision
    if not place.is_first or place.created == revision:
        span = span_of(key, b"")
        delete = Txn((If(ALWAYS, (Compare(*span, "version", "=", revision),)), Remove(1, *span)))
        await backend.persist(partial(backend.write, delete))


async def _wait_for_earlier_keys(backend: Backend, name: bytes, created: int) -> None:
    """Wait until `name` has no key older than `created`. A caller watches the nearest, so a release wakes only one."""
    nearest = replace(_read_owner_step(name), is_descending=True, returns="keys", created_bounds=(0, created - 1))
    while True:
        header, earlier = await backend.persist(partial(kv.read, backend, nearest))
        if not earlier.items:
            return
        async with aclosing(_watch_changes(backend, span_of(earlier.items[0][0], b""), header)) as changes:
            async for change in changes:
                if change.after is None:
                    break


async def _watch_changes(
    backend: Backend, span: Span, after: Header, requires_leader: bool = False
) -> AsyncGenerator[KeyChange]:
    """Yield the changes of a range since a read. Ends if the history no longer has them."""
    query = Changes(*span, after.revision + 1, 0, WAIT_MS_MAX, after.history_id)
    with suppress(Compacted):
        while True:
            page = await backend.persist(partial(backend.poll, query), requires_leader)
            for change in page.changes:
                yield change
            if not page.changes:  # a replica without a leader answers at once
                await asyncio.sleep(RETRY_SECONDS)
            query = replace(query, revision=page.next_revision, position=page.next_position)


async def _apply_if_leader(backend: Backend, request: Proto, **operation: object) -> Proto:
    """Apply an operation if the key of the request's leader still exists, and return the TxnResponse."""
    if not request.HasField("leader"):
        raise EtcdError(statuses.NO_LEADER_KEY)
    compare = {"key": request.leader.key, "target": "CREATE", "create_revision": request.leader.rev}
    return await kv.transact(backend, pb.TxnRequest(compare=[compare], success=[operation]))


def _read_owner_step(name: bytes) -> Read:
    """Return the step that reads the owner of a name."""
    return Read(ALWAYS, name + b"/", name + b"0", limit=1, order="created")


def _leader_response(key: bytes, item: WholeItem) -> Proto:
    """Return a LeaderResponse without a header."""
    response = pb.LeaderResponse()
    kv.fill_key_value(response.kv, key, item)
    return response
