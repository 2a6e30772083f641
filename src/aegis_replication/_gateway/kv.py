"""etcd's KV service."""

from typing import Final

from msgspec.structs import astuple

from aegis_replication._gateway import statuses
from aegis_replication._gateway.backend import Backend
from aegis_replication._gateway.leases import find_lease
from aegis_replication._gateway.requests import WRITE_BYTES_MAX, flatten_txn, read_step, remove_step, write_step
from aegis_replication._gateway.schema import Proto, pb
from aegis_replication._gateway.statuses import EtcdError, Status
from aegis_replication._keys.coordination.selector import Aborted, Selector
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX
from aegis_replication.state_machine.coordination import Compact, Header, Select, Selection, WholeItem
from aegis_replication.state_machine.txn import Outcome, Read, Txn, TxnError, TxnResult, Write, signed_lease

RANGE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The size of a range that the gateway joins from pages."""

_STATUS_BY_TXN_ERROR: Final[dict[TxnError, Status]] = {
    "key_not_found": statuses.KEY_NOT_FOUND,
    "lease_not_found": statuses.LEASE_NOT_FOUND,
    "compacted": statuses.COMPACTED,
    "future_revision": statuses.FUTURE_REVISION,
    "too_large": statuses.RESULT_TOO_LARGE,
}


async def get_range(backend: Backend, request: Proto) -> Proto:
    """Serve Range."""
    header, outcome = await read(backend, read_step(request), is_serializable=request.serializable)
    return backend.stamp(_fill_range(pb.RangeResponse(), outcome), header)


async def put(backend: Backend, request: Proto) -> Proto:
    """Serve Put. Outside a transaction, etcd reports an unknown lease before an absent key."""
    result = await _write(backend, Txn((write_step(request),)), request)
    if result.error == "key_not_found" and request.lease and not (await find_lease(backend, request.lease))[1]:
        raise EtcdError(statuses.LEASE_NOT_FOUND)
    return backend.stamp(_fill_put(pb.PutResponse(), _single_outcome(result)), result.header)


async def delete_range(backend: Backend, request: Proto) -> Proto:
    """Serve DeleteRange."""
    result = await _write(backend, Txn((remove_step(request),)), request)
    return backend.stamp(_fill_delete(pb.DeleteRangeResponse(), _single_outcome(result)), result.header)


async def transact(backend: Backend, request: Proto) -> Proto:
    """Serve Txn. A read-only transaction goes through the log only if it is too large for a query."""
    txn, result = flatten_txn(request), None
    if txn.is_read_only:
        is_serializable = all(each.request_range.serializable for each in (*request.success, *request.failure))
        result = await backend.read(txn, is_serializable=is_serializable)
    if result is None or result.error == "too_large":
        result = await _write(backend, txn, request)
    return backend.stamp(_txn_response(txn, result), result.header)


async def compact(backend: Backend, request: Proto) -> Proto:
    """Serve Compact. The changes of the compacted revision itself stay in the history."""
    header = await backend.header()
    if request.revision <= compacted_revision(header):
        raise EtcdError(statuses.COMPACTED)
    if request.revision > header.revision:
        raise EtcdError(statuses.FUTURE_REVISION)
    await backend.write(Compact(max(request.revision - 1, 0)))
    return backend.stamp(pb.CompactionResponse(), header)


async def read(backend: Backend, step: Read, *, is_serializable: bool = False) -> tuple[Header, Outcome]:
    """Evaluate a Read. A range that is too large for one query is read in pages."""
    result: TxnResult = await backend.read(Txn((step,)), is_serializable=is_serializable)
    if result.error != "too_large":
        return result.header, _single_outcome(result)
    try:
        return result.header, await _read_pages(backend, step, result.header, is_serializable=is_serializable)
    except Aborted:
        raise EtcdError(statuses.RESULT_TOO_LARGE) from None


def compacted_revision(header: Header) -> int:
    """Return the oldest revision that can be read or watched, or -1 if the history is complete."""
    return header.floor + 1 if header.floor else -1


def fill_key_value(target: Proto, key: bytes, item: WholeItem) -> None:
    """Copy a key and its item into a KeyValue message."""
    target.key, target.value, target.lease = key, item.value, signed_lease(item.lease)
    target.create_revision, target.mod_revision, target.version = item.created, item.version, item.writes


async def _write(backend: Backend, txn: Txn, request: Proto) -> TxnResult:
    """Send the Txn of `request` as a command."""
    if request.ByteSize() > WRITE_BYTES_MAX:
        raise EtcdError(statuses.REQUEST_TOO_LARGE)
    result: TxnResult = await backend.write(txn)
    return result


async def _read_pages(backend: Backend, read: Read, header: Header, *, is_serializable: bool) -> Outcome:
    """Evaluate a Read from pages at one revision. Raises Aborted beyond RANGE_BYTES_MAX."""
    selector, count = Selector(read, RANGE_BYTES_MAX), 0
    cursor: bytes | None = read.start
    while cursor is not None:
        query = Select(cursor, read.end, read.at or header.revision, KEYS_PER_REPLY_MAX, header.history_id)
        page: Selection = await backend.read(query, is_serializable=is_serializable)
        for key, item in page.items:
            if selector.is_complete:
                break
            selector.add((key, astuple(item)))
        cursor, count = page.cursor, count + len(page.items)
    pairs, has_more = selector.finish()
    return Outcome(header.revision, [(key, WholeItem(*item)) for key, item in pairs], count, has_more)


def outcomes_of(result: TxnResult) -> list[Outcome | bool | None]:
    """Return the outcomes of a Txn, or raise its error."""
    if result.error is not None:
        raise EtcdError(_STATUS_BY_TXN_ERROR[result.error])
    return result.outcomes


def _single_outcome(result: TxnResult) -> Outcome:
    """Return the outcome of a Txn with one operation, or raise its error."""
    (outcome,) = outcomes_of(result)
    assert isinstance(outcome, Outcome), f"an unconditional step has the outcome {outcome}"
    return outcome


def _txn_response(txn: Txn, result: TxnResult) -> Proto:
    """Return the nested TxnResponse for the flat outcomes of a Txn."""
    responses: dict[int, Proto] = {}  # by the number of their If
    for number, (step, outcome) in enumerate(zip(txn.steps, outcomes_of(result), strict=True), 1):
        if outcome is None:
            continue
        slot = responses[abs(step.branch)].responses.add() if step.branch else pb.ResponseOp()
        if isinstance(outcome, bool):
            responses[number] = slot.response_txn
            slot.response_txn.header.SetInParent()
            slot.response_txn.succeeded = outcome
        elif isinstance(step, Read):
            _fill_range(slot.response_range, outcome)
        elif isinstance(step, Write):
            _fill_put(slot.response_put, outcome)
        else:
            _fill_delete(slot.response_delete_range, outcome)
    return responses[1]


def _fill_range(response: Proto, outcome: Outcome) -> Proto:
    """Fill in and return a RangeResponse."""
    response.header.revision, response.count, response.more = outcome.revision, outcome.count, outcome.has_more
    for key, item in outcome.items:
        fill_key_value(response.kvs.add(), key, item)
    return response


def _fill_put(response: Proto, outcome: Outcome) -> Proto:
    """Fill in and return a PutResponse."""
    response.header.revision = outcome.revision
    for key, item in outcome.items:
        fill_key_value(response.prev_kv, key, item)
    return response


def _fill_delete(response: Proto, outcome: Outcome) -> Proto:
    """Fill in and return a DeleteRangeResponse."""
    response.header.revision, response.deleted = outcome.revision, outcome.count
    for key, item in outcome.items:
        fill_key_value(response.prev_kvs.add(), key, item)
    return response
