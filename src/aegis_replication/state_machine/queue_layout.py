"""The layout of a queue's jobs, and the command that claims them: all that clients and nodes both need.

A job is an ordinary key: a prefix, its due time, and a suffix. Its value is a header followed by a Body, on which no
command depends. All times are Unix milliseconds of the entries' stamps.
"""

from struct import Struct
from typing import Final

import msgspec

from aegis_replication.errors import UNDECODABLE, InvalidCommand
from aegis_replication.log import FORMAT_QUEUES
from aegis_replication.state_machine.commands import KeyValue, _Result, prefix_end
from aegis_replication.state_machine.coordination import WAIT_MS_MAX
from aegis_replication.state_machine.limits import TTL_MS_MAX, KeyValueLimits, check_between
from aegis_replication.state_machine.message import Footprint, Message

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

    def bare(self) -> Body:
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


DUE_BYTES: Final = 8
JOBS_PER_CLAIM_MAX: Final = 256

_HEADER: Final = Struct(">BIQ")  # format, attempt, claimed-until
_JOB_FORMAT: Final = 1
_ATTEMPT_HIGHEST: Final = 2**32 - 1


def job_key(prefix: bytes, due_ms: int, suffix: bytes = b"") -> bytes:
    """Return the key of a job that is due at `due_ms`."""
    return prefix + due_ms.to_bytes(DUE_BYTES, "big") + suffix


def due_ms_of(prefix: bytes, key: bytes) -> int:
    """Return the due time in a job's key. A short key is padded with zeros, so that times ascend with the keys."""
    return int.from_bytes(key[len(prefix) : len(prefix) + DUE_BYTES].ljust(DUE_BYTES, b"\0"), "big")


def encode_job(attempt: int, claimed_until_ms: int, body: bytes) -> bytes:
    """Return the value of a job. A new job has attempt 0, and an unclaimed one has `claimed_until_ms` 0."""
    return _HEADER.pack(_JOB_FORMAT, min(attempt, _ATTEMPT_HIGHEST), claimed_until_ms) + body


def decode_job(value: bytes) -> tuple[int, int, bytes]:
    """Return the arguments of `encode_job`. A value without a header is the body of a new job."""
    if len(value) < _HEADER.size or value[0] != _JOB_FORMAT:
        return 0, 0, value
    _, attempt, claimed_until_ms = _HEADER.unpack_from(value)
    return attempt, claimed_until_ms, value[_HEADER.size :]


class Claimed(_Result, frozen=True):
    """The time of a claim, and the jobs that it took, with their new values and versions."""

    now_ms: int
    jobs: tuple[KeyValue, ...] = ()


class Claim(Message, frozen=True, tag=64):
    """Claim the first `count` available jobs of [start, end) for `visibility_ms`, and count an attempt for each.

    A job is available if it is due, has no current claim, and isn't locked. The result may have fewer jobs than are
    available. If there is none, the leader holds the command for up to `wait_ms`. Result: Claimed.
    """

    prefix: bytes
    start: bytes
    end: bytes
    count: int
    visibility_ms: int
    wait_ms: int = 0

    result = Claimed
    adds_data = False
    format_lowest = FORMAT_QUEUES

    def footprint(self) -> Footprint:
        """Return the range, as written. The handler skips locked keys instead of waiting for them."""
        return Footprint(cleared=((self.start, self.end),))

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the range, the count and the times."""
        limits.check(self.prefix)
        if not self.prefix <= self.start < self.end <= (prefix_end(self.prefix) or b""):
            raise InvalidCommand(f"the range of a claim must be a nonempty part of its prefix {self.prefix[:100]!r}")
        check_between("count", self.count, 0, JOBS_PER_CLAIM_MAX)
        check_between("visibility_ms", self.visibility_ms, min(self.count, 1), TTL_MS_MAX)
        check_between("wait_ms", self.wait_ms, 0, WAIT_MS_MAX)
