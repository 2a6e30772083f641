"""The part of a queue's layout that clients write and that a node's metrics read. No command depends on it."""

from typing import Final

import msgspec

from aegis_replication.errors import UNDECODABLE
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.queues import decode_job, encode_job

ROOT: Final = "queues"
SUFFIX_BYTES: Final = 14  # of a job's key: the producer's sequence number (6), and its random name (8)


class Body(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The part of a job's or dead letter's value that follows the header.

    Earlier releases ignore the fields after `error`, and drop them when they write the job.
    """

    id: str
    data: bytes  # the encoded object
    is_unique: bool = False  # whether the id has a key while the job is queued, as it does if it was chosen
    error: str = ""  # of the last failed attempt
    returns: int = 0  # how often in a row a stopping worker has returned the job
    claimed_attempt: int = 0  # the attempt to which `claimed_at_ms` belongs, since a claim changes only the header
    claimed_at_ms: int = 0
    ended_attempts: int = 0  # the attempts when a worker last queued the job again; the claims after them have lapsed

    def claimed_since_ms(self, attempt: int) -> int | None:
        """Return when `attempt` was claimed, or None if its claim has not been extended yet."""
        return self.claimed_at_ms if self.claimed_at_ms and self.claimed_attempt == attempt else None

    def follows_lapse(self, attempt: int) -> bool:
        """Return whether the attempt before `attempt` has ended with a lapse of its claim."""
        return attempt - 1 > self.ended_attempts

    def lacks_start_of(self, last_attempt: int) -> bool:
        """Return whether a worker would have recorded the start of `last_attempt` with an extension, and none has."""
        return self.follows_lapse(last_attempt) and self.claimed_attempt < last_attempt

    def bare(self) -> "Body":
        """Return the body as it was put, for a job that is too large for anything else."""
        return Body(self.id, self.data, self.is_unique)

    def stored(self, attempt: int = 0, claimed_until_ms: int = 0) -> bytes:
        """Return the whole value. Unless a later field is set, it is no larger than in earlier releases."""
        fields = msgspec.structs.astuple(self)
        count = 8 if self.ended_attempts else 7 if self.returns or self.claimed_at_ms else 4
        return encode_job(attempt, claimed_until_ms, msgspec.msgpack.encode(fields[:count]))


def parse(found: KeyValue) -> tuple[int, Body]:
    """Return the attempt and body of a job or dead letter. A value that no queue has written counts as its data."""
    attempt, _, body = decode_job(found.value)
    try:
        return attempt, msgspec.msgpack.decode(body, type=Body)
    except UNDECODABLE:
        return attempt, Body(found.key[-SUFFIX_BYTES:].hex(), body)
