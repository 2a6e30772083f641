"""Resolve writes of unknown outcome, for `OutcomeUnknown.settle`, by closing their sequence numbers.

A session applies one command per sequence number. A no-op sent with a write's number therefore either returns that
write's result or permanently prevents the write. This works with nodes of any version.
"""

import asyncio
from typing import Any, Final

import msgspec

from aegis_replication._client.arguments import TIMEOUT_SECONDS, seconds_of
from aegis_replication._client.rpc.calls import Call, ShardSplit
from aegis_replication._client.rpc.links import ignore_error
from aegis_replication._client.rpc.router import Router
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.commands import Vote
from aegis_replication.errors import AegisError, NotAnInteger, OutcomeUnknown, Settled
from aegis_replication.state_machine.commands import (
    Batch,
    BatchResult,
    DeleteRange,
    Item,
    KeyValue,
    Swap,
    Take,
    decode_result,
)

CLOSING_SECONDS: Final = 600.0
"""For how long the client tries to close a sequence. The session keeps the write's result meanwhile."""

# Two commands without effect, each with its encoded result. A write is closed by one whose result it can't have.
_EMPTY_BATCH: Final = Batch(()), msgspec.msgpack.encode(BatchResult(True))
_EMPTY_RANGE: Final = DeleteRange(b"", b""), msgspec.msgpack.encode(0)


class UnknownWrite:
    """A write that got no answer, and the call that closes its sequence."""

    def __init__(self, write: Call, router: Router) -> None:
        """Take over the sequence of `write`, and begin to close it. Raises what `Router.new_call` raises."""
        self._command, self._what = write.request, write.what
        filler, self._unapplied = _EMPTY_RANGE if type(write.request) is Batch else _EMPTY_BATCH
        call = router.new_call(wire.COMMAND, filler, b"", CLOSING_SECONDS, is_internal=True)
        call.session, call.sequence, write.session = write.session, write.sequence, None
        call.name, call.may_have_applied = self._what, True
        call.encode_again()
        self._closed = call.future
        self._closed.add_done_callback(ignore_error)
        router.send(call)

    async def settle(self, timeout: float | None) -> Settled:
        """Return the outcome of the write. Raises OutcomeUnknown if it isn't known within `timeout`."""
        await asyncio.wait([self._closed], timeout=TIMEOUT_SECONDS if timeout is None else seconds_of(timeout))
        if not self._closed.done():
            raise OutcomeUnknown(self._what, "the cluster has not answered yet", self.settle)
        try:
            body = self._closed.result()
        except (NotAnInteger, ShardSplit):
            return Settled(False)
        except AegisError as error:
            raise OutcomeUnknown(self._what, error.why if isinstance(error, OutcomeUnknown) else str(error)) from None
        return Settled(False) if body == self._unapplied else outcome_of(self._command, body)


def outcome_of(command: Any, body: bytes) -> Settled:
    """Return the outcome of a `command` that was executed with the result `body`."""
    result: Any = decode_result(type(command), body)
    if isinstance(result, Vote):
        return Settled(result.verdict == "committed", result)
    if isinstance(result, Item):  # `take` returns the key with the item
        result = KeyValue(command.key if type(command) is Take else b"", result.value, result.version)
    return Settled(result.succeeded if isinstance(result, Swap | BatchResult) else True, result)
