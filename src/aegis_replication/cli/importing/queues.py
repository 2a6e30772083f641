"""Import the jobs and dead letters that a queue has lost, and leave alone those that it still has.

A job changes its key when it is retried, dies or is revived, so it is identified by its id.
"""

import asyncio
import re
from collections import defaultdict
from contextlib import nullcontext
from typing import Final, Literal, NamedTuple

import msgspec

from aegis_replication._client.client import Client
from aegis_replication._client.queues.layout import HINT_BYTES, ROOT, Body, parse
from aegis_replication._keys.queues import decode_job, encode_job
from aegis_replication.cli.importing.keys import put_of
from aegis_replication.cli.reading import Line
from aegis_replication.errors import UNDECODABLE, Compacted
from aegis_replication.state_machine.commands import Batch, Condition, KeyValue, Put

_KEY: Final = re.compile(rb"(?P<prefix>(?P<root>.*?)/\{[^}]+\}/)(?P<kind>job|dead|id)/.+", re.DOTALL)


class QueueKey(NamedTuple):
    """The queue to which a line belongs, and what the line is in it."""

    prefix: bytes
    kind: Literal["job", "dead", "id", "possible id"]


def queue_key(line: Line) -> QueueKey | None:
    """Return what `line` is in a queue, or None. Outside the default root, its value must be a queue's too."""
    if not (found := _KEY.fullmatch(line.key)):
        return None
    is_default = found["root"] == ROOT.encode()
    if found["kind"] == b"id":
        is_hint = len(line.value) in (0, HINT_BYTES)
        return QueueKey(found["prefix"], "id" if is_default else "possible id") if is_hint else None
    if is_default or _has_body(line.value):
        return QueueKey(found["prefix"], "job" if found["kind"] == b"job" else "dead")
    return None


def _has_body(value: bytes) -> bool:
    """Return whether a queue has written `value`."""
    try:
        msgspec.msgpack.decode(body := decode_job(value)[2], type=Body)
    except UNDECODABLE:
        return False
    return body != value


class QueueImport:
    """The import into one queue. It compares lines with the queue's state at the first of them."""

    def __init__(self, database: Client, prefix: bytes, is_dry: bool) -> None:
        self._database, self._prefix, self._is_dry = database, prefix, is_dry
        self._reading, self._is_read = asyncio.Lock(), False
        self.is_too_busy = False  # whether its changes outran the history while it was read, so that nothing is written
        self._jobs: dict[str, bytes] = {}  # the key of each waiting or claimed job, by its id
        self._letters = defaultdict[str, set[bytes]](set)  # by id, the dead letters that the input hasn't shown yet
        self._id_versions: dict[bytes, int] = {}  # by id key

    async def put(self, line: Line, is_dead: bool) -> bool:
        """Write a job or dead letter unless the queue has it in any state. Return whether it was missing."""
        await self._read()
        if self.is_too_busy:
            return False
        body = parse(KeyValue(line.key, line.value, 0))[1]
        id_key = self._prefix + b"id/" + body.id.encode() if body.is_unique and not is_dead else None
        if line.key in (letters := self._letters.get(body.id, set())):
            letters.remove(line.key)  # it was already dead, so a job with its id is another one
            return False
        if id_key and body.id in self._jobs and id_key not in self._id_versions:
            await self._restore_id(id_key, self._jobs[body.id])
        if letters or body.id in self._jobs:
            return False
        if not is_dead:
            self._jobs[body.id] = line.key  # an export may have seen the job before and after a retry
        attempt, claimed_until_ms, data = decode_job(line.value)
        if claimed_until_ms:  # the claim has ended with the key's old version, and its attempt doesn't count
            line = msgspec.structs.replace(line, value=encode_job(max(attempt - 1, 0), 0, data))
        writes, conditions = [put_of(line)], [Condition(line.key, None, 0)]
        if id_key:  # the condition fails if a producer has used the id meanwhile
            writes.append(self._id_write(id_key, line.key))
            conditions.append(Condition(id_key, None, self._id_versions.setdefault(id_key, 0)))
        return self._is_dry or bool(
            await self._database._dispatcher.write(Batch((*writes,), (*conditions,)), None, None)
        )

    async def _restore_id(self, id_key: bytes, job_key: bytes) -> None:
        """Write the missing id key of a queued job, unless the job has moved or ended."""
        while not self._is_dry:
            job, held = await self._database.get_many([job_key, id_key], consistency="quorum")
            if held or job is None:
                return
            conditions = Condition(job_key, None, job.version), Condition(id_key, None, 0)
            await self._database._dispatcher.write(Batch((self._id_write(id_key, job_key),), conditions), None, None)

    def _id_write(self, id_key: bytes, job_key: bytes) -> Put:
        """Return the write that makes an id's key point to its job."""
        return Put(id_key, job_key.removeprefix(self._prefix + b"job/"))

    async def _read(self) -> None:
        """Read the queue once; callers resume in their order. Without a snapshot, a job that moves could be missed."""
        async with self._reading:
            if self._is_read:
                return
            try:
                # A snapshot would turn on the history, which a dry run must not do.
                async with (
                    nullcontext(self._database)
                    if self._is_dry
                    else self._database.snapshot(prefix=self._prefix) as view
                ):
                    async for item in view.scan(prefix=self._prefix):
                        self._note(item)
            except Compacted:
                self.is_too_busy = True
            self._is_read = True

    def _note(self, item: KeyValue) -> None:
        """Remember one of the queue's keys."""
        kind = item.key.removeprefix(self._prefix).partition(b"/")[0]
        if kind == b"job":
            self._jobs[parse(item)[1].id] = item.key
        elif kind == b"dead":
            self._letters[parse(item)[1].id].add(item.key)
        elif kind == b"id":
            self._id_versions[item.key] = item.version
