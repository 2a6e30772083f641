"""The keys and values of a queue, as described in docs/data-files.md."""

from typing import Final

import msgspec

from aegis_replication._client.arguments import Text
from aegis_replication._core.coordination.client.cursors import Span
from aegis_replication.errors import UNDECODABLE, InvalidArgument
from aegis_replication.state_machine.commands import KeyValue, encoded_text, prefix_end, text_key
from aegis_replication.state_machine.queues import decode_job, encode_job

ROOT: Final = "queues"
ID_BYTES_MAX: Final = 256
NAME_BYTES_MAX: Final = 512  # a leader doesn't hold claims with much longer keys
SUFFIX_BYTES: Final = 14  # of a job's key: the producer's sequence number (6), and its random name (8)


class Body(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The part of a job's or dead letter's value that follows the header.

    Earlier releases ignore the fields after `error`, and drop them when they write the job.
    """

    id: str
    data: bytes  # the encoded object
    is_unique: bool = False  # whether the producer has chosen the id, which then has a key while the job is queued
    error: str = ""  # of the last failed attempt
    returns: int = 0  # how often in a row a stopping worker has returned the job
    claimed_attempt: int = 0  # the attempt to which `claimed_at_ms` belongs, since a claim changes only the header
    claimed_at_ms: int = 0

    def claimed_since_ms(self, attempt: int) -> int | None:
        """Return when `attempt` was claimed, or None if its claim has not been extended yet."""
        return self.claimed_at_ms if self.claimed_at_ms and self.claimed_attempt == attempt else None

    def bare(self) -> "Body":
        """Return the body as it was put, for a job that is too large for anything else."""
        return Body(self.id, self.data, self.is_unique)

    def stored(self, attempt: int = 0, claimed_until_ms: int = 0) -> bytes:
        """Return the whole value. Unless a later field is set, it is no larger than in earlier releases."""
        fields = self if self.returns or self.claimed_at_ms else (self.id, self.data, self.is_unique, self.error)
        return encode_job(attempt, claimed_until_ms, msgspec.msgpack.encode(fields))


def parse(found: KeyValue) -> tuple[int, Body]:
    """Return the attempt and body of a job or dead letter. A value that no queue has written counts as its data."""
    attempt, _, body = decode_job(found.value)
    try:
        return attempt, msgspec.msgpack.decode(body, type=Body)
    except UNDECODABLE:
        return attempt, Body(found.key[-SUFFIX_BYTES:].hex(), body)


def span_of(prefix: bytes) -> Span:
    """Return the range of the keys that begin with `prefix`."""
    return prefix, prefix_end(prefix)


def names_prefix(root: Text) -> bytes:
    """Return the start of all keys of the queues in `root`. The queue's name follows it."""
    return text_key(root).removesuffix(b"/") + b"/{"


class QueueKeys:
    """The keys of one queue. Its name is their hash tag."""

    def __init__(self, root: Text, name: Text) -> None:
        tag = text_key(name)
        if not 0 < len(tag) <= NAME_BYTES_MAX or b"}" in tag:
            raise InvalidArgument(f"name = {name[:60]!r}: give 1 to {NAME_BYTES_MAX} bytes, without a closing brace")
        self.label = f"queue {tag.decode(errors='replace')!r}"
        self.prefix = names_prefix(root) + tag + b"}/"
        self.jobs = self.prefix + b"job/"

    def unique(self, id: str) -> bytes:
        """Return the key that exists while a job of `put(id=)` is queued."""
        return self.prefix + b"id/" + _id_bytes(id)

    def hint(self, job_key: bytes) -> bytes:
        """Return the value of an id's key. Earlier releases leave it empty or outdated, so it is only a hint."""
        return job_key.removeprefix(self.jobs)

    def dead(self, id: str | None) -> bytes:
        """Return the prefix of the dead letters with `id`, or of all."""
        return self.prefix + b"dead/" + (b"" if id is None else _id_bytes(id) + b"\0")


def _id_bytes(id: object) -> bytes:
    """Return a job's id as part of a key. Raises InvalidArgument if it is invalid."""
    if not isinstance(id, str) or "\0" in id or not 0 < len(encoded := encoded_text(id)) <= ID_BYTES_MAX:
        raise InvalidArgument(f"id = {id!r:.60}: give text of 1 to {ID_BYTES_MAX} bytes, without NUL")
    return encoded
