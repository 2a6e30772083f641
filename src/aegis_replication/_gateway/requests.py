"""Validation of etcd's key-value requests, and their translation into the steps of a Txn."""

import zlib
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Final

from aegis_replication._gateway import statuses
from aegis_replication._gateway.schema import Proto
from aegis_replication._gateway.statuses import EtcdError
from aegis_replication.state_machine.commands import OPERATIONS_PER_BATCH_MAX
from aegis_replication.state_machine.limits import INTEGER_HIGHEST
from aegis_replication.state_machine.message import Span
from aegis_replication.state_machine.txn import ALWAYS, Compare, Field, If, Read, Relation, Remove, Step, Txn, Write

WRITE_BYTES_MAX: Final = 1536 * 1024
MESSAGE_BYTES_MAX: Final = 2 * 1024 * 1024
OPERATIONS_MAX: Final = 128
"""etcd's default limits. A nested transaction shares the limit on operations with those around it."""

TXN_DEPTH_MAX: Final = 48
"""The nesting of transactions. Protobuf parses 100 levels of messages, and a transaction takes two."""

_SORT_FIELDS: Final[dict[int, Field]] = {0: "key", 1: "writes", 2: "created", 3: "version", 4: "value"}
_RELATIONS: Final[dict[int, Relation]] = {0: "=", 1: ">", 2: "<", 3: "!="}
_COMPARE_TARGETS: Final[dict[int, tuple[Field, str]]] = {
    0: ("writes", "version"),
    1: ("created", "create_revision"),
    2: ("version", "mod_revision"),
    3: ("value", "value"),
    4: ("lease", "lease"),
}


def decompress(message: bytes) -> bytes:
    """Return a gRPC message without its gzip compression, if any. Raises zlib.error, or EtcdError if too large."""
    if not message.startswith(b"\x1f\x8b"):  # no protobuf message starts with gzip's magic number
        return message
    inflater = zlib.decompressobj(16 + zlib.MAX_WBITS)
    content = inflater.decompress(message, MESSAGE_BYTES_MAX + 1)
    if len(content) > MESSAGE_BYTES_MAX:
        raise EtcdError(statuses.REQUEST_TOO_LARGE)
    if not inflater.eof or inflater.unused_data:
        raise zlib.error("not exactly one gzip member")
    return content


def span_of(key: bytes, range_end: bytes) -> Span:
    """Return the range that a request names. An empty `range_end` means one key, and a zero byte means no end."""
    if not key:
        raise EtcdError(statuses.EMPTY_KEY)
    return key, None if range_end == b"\0" else max(key, range_end or key + b"\0")


def unsigned_lease(id: int) -> int:
    """Return etcd's signed lease id as the store's unsigned one."""
    return id % 2**64


def read_step(request: Proto, branch: int = ALWAYS) -> Read:
    """Translate a RangeRequest."""
    start, end = span_of(request.key, request.range_end)
    order, direction = _SORT_FIELDS.get(request.sort_target), request.sort_order
    if order is None or not request.NONE <= direction <= request.DESCEND:
        raise EtcdError(statuses.INVALID_SORT)
    limit, is_descending = min(max(request.limit, 0), INTEGER_HIGHEST - 1), direction == request.DESCEND
    versions = request.min_mod_revision, request.max_mod_revision
    created = request.min_create_revision, request.max_create_revision
    # With a sort target but neither a sort order nor a filter, etcd sorts only the first limit + 1 keys.
    stops_early = not is_descending if order == "key" else not any((direction, *versions, *created))
    return Read(
        branch,
        start,
        end,
        at=max(request.revision, 0) if branch == ALWAYS else request.revision,
        limit=limit,
        scan_limit=limit + 1 if limit and stops_early else 0,
        order=order,
        is_descending=is_descending,
        returns="count" if request.count_only else "keys" if request.keys_only else "items",
        version_bounds=versions,
        created_bounds=created,
    )


def write_step(request: Proto, branch: int = ALWAYS) -> Write:
    """Translate a PutRequest."""
    if not request.key:
        raise EtcdError(statuses.EMPTY_KEY)
    if request.ignore_value and request.value:
        raise EtcdError(statuses.VALUE_PROVIDED)
    if request.ignore_lease and request.lease:
        raise EtcdError(statuses.LEASE_PROVIDED)
    lease = None if request.ignore_lease else unsigned_lease(request.lease)
    return Write(branch, request.key, None if request.ignore_value else request.value, lease, request.prev_kv)


def remove_step(request: Proto, branch: int = ALWAYS) -> Remove:
    """Translate a DeleteRangeRequest."""
    return Remove(branch, *span_of(request.key, request.range_end), request.prev_kv)


_STEP_TRANSLATORS: Final[dict[str, Callable[[Proto, int], Step]]] = {
    "request_range": read_step,
    "request_put": write_step,
    "request_delete_range": remove_step,
}


def flatten_txn(request: Proto) -> Txn:
    """Translate a TxnRequest. Each transaction becomes an If, followed by the steps of both its branches."""
    steps: list[Step] = []
    total = 0

    def add(txn: Proto, branch: int, allowance: int, depth: int) -> None:
        nonlocal total
        sizes = len(txn.compare), len(txn.success), len(txn.failure)
        total += sum(sizes)
        if max(sizes) > allowance or total >= OPERATIONS_PER_BATCH_MAX or depth > TXN_DEPTH_MAX:
            raise EtcdError(statuses.TOO_MANY_OPERATIONS)
        steps.append(If(branch, tuple(map(_translate_compare, txn.compare))))
        for inner, operations in ((len(steps), txn.success), (-len(steps), txn.failure)):
            for operation in operations:
                kind = operation.WhichOneof("choice")
                if kind is None:
                    raise EtcdError(statuses.KEY_NOT_FOUND)
                if kind == "request_txn":
                    add(operation.request_txn, inner, allowance - max(sizes), depth + 1)
                else:
                    steps.append(_STEP_TRANSLATORS[kind](getattr(operation, kind), inner))

    add(request, ALWAYS, OPERATIONS_MAX, 1)
    _check_overlaps(request.success)
    _check_overlaps(request.failure)
    return Txn(tuple(steps))


def _translate_compare(compare: Proto) -> Compare:
    """Translate a Compare."""
    if compare.target not in _COMPARE_TARGETS or compare.result not in _RELATIONS:
        raise EtcdError(statuses.invalid("aegis: a compare has an unknown target or result"))
    field, operand = _COMPARE_TARGETS[compare.target]
    start, end = span_of(compare.key, compare.range_end)
    return Compare(start, end, field, _RELATIONS[compare.result], getattr(compare, operand))


def _check_overlaps(operations: Sequence[Proto]) -> tuple[set[bytes], list[tuple[bytes, bytes]]]:
    """Return the keys that a branch may put, and the ranges that it may delete. Raises EtcdError if they overlap.

    Like etcd, this check ignores deletions without an end, and those of later sibling transactions.
    """
    deletes = [each.request_delete_range for each in operations if each.HasField("request_delete_range")]
    deleted = [(each.key, each.range_end or each.key + b"\0") for each in deletes]
    put: set[bytes] = set()

    def claim(keys: list[bytes]) -> None:
        expected = len(put) + len(keys)
        put.update(keys)
        if len(put) < expected or any(bisect_left(keys, start) < bisect_left(keys, end) for start, end in deleted):
            raise EtcdError(statuses.DUPLICATE_KEY)

    for nested in (each.request_txn for each in operations if each.HasField("request_txn")):
        success, failure = _check_overlaps(nested.success), _check_overlaps(nested.failure)
        claim(sorted(success[0] | failure[0]))
        deleted += success[1] + failure[1]
    claim(sorted(each.request_put.key for each in operations if each.HasField("request_put")))
    return put, deleted
