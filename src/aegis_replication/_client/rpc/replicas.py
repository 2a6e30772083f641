"""Reads that any replica may answer, over connections of their own, so that they never queue behind writes."""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Final

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._client.rpc.calls import Refusal, ShardSplit, final_error, reply_text
from aegis_replication._client.rpc.links import Connector, Link, Links
from aegis_replication._client.rpc.locators import Locator
from aegis_replication._core.protocol import wire
from aegis_replication.errors import (
    AegisError,
    DeadlineExceeded,
    Overloaded,
    ProtocolError,
    Refused,
    Unavailable,
)

READS_MAX: Final = 100_000
"""The maximum number of pending replica reads per client. Further reads raise Overloaded."""

CONNECT_SECONDS: Final = 1.0
ANSWER_SECONDS: Final = 0.5  # within which a replica has to answer before another one is asked
PAUSE_SECONDS: Final = 0.02  # linear backoff step; the delay is capped at 8 steps

_REFUSALS: Final = {wire.NOT_LEADER: " knows no leader", wire.MOVED: " has no replica"}

Answer = tuple[int, bytes]  # status and body


class Replicas:
    """Sends each group's reads to one replica, and fails over when that replica can't serve them."""

    def __init__(self, connector: Connector, random: Random) -> None:
        self._random = random
        self._waiting: dict[int, tuple[Link, asyncio.Future[Answer]]] = {}  # by request number
        self.links = Links(connector, self._waiting, self._on_replies, self._on_lost)
        self._next_number = 1
        self._chosen: dict[GroupId, str] = {}  # the address that is asked, drawn at the group's first read
        self._refusal: Refusal | None = None  # makes the error of every read, while the client can't be used
        self._is_closed = False

    def refuse(self, refusal: Refusal | None) -> None:
        """Fail all pending and future reads with the error from `refusal`. None accepts reads again."""
        self._refusal = refusal
        if refusal is not None:
            for _, future in self._waiting.values():
                if not future.done():
                    future.set_exception(refusal())

    async def read(
        self,
        locator: Locator,
        what: str,
        query: bytes,
        staleness_ms: int,
        timeout: float,
        *,
        at: tuple[NodeId, str] | None = None,
        once_at: str = "",
        wait: float = 0.0,
    ) -> bytes:
        """Return the answer to `query` in the group of `locator`, by any replica or the node and address `at`.

        Raises DeadlineExceeded or Unavailable if no replica replies in time, Overloaded if too many reads are pending,
        or the state machine's error. `what` describes the read in errors. A replica may hold it for `wait` seconds.
        With `once_at`, there is only one attempt, at that address.
        """
        if self._refusal is not None:
            raise self._refusal()
        if len(self._waiting) >= READS_MAX:
            raise Overloaded(f"{READS_MAX:,} reads are already pending in this client: try again later")
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        body = locator.generation + wire.encode_read(staleness_ms, query)
        last_error, attempts, was_sent = "no node has answered yet", 0, False
        refusing: set[str] = set()
        while (left := deadline - loop.time()) > 0:
            if self._refusal is not None:
                raise self._refusal()
            if self._is_closed:
                raise Unavailable("this client is closed: create a new one")
            address = once_at or (self._choose(locator) if at is None else self.links.addresses().get(*at))
            try:
                link = await self.links.get(address, min(left, CONNECT_SECONDS))
                if at is not None:
                    link.check_node(at[0])
                was_sent = True
                seconds = min(deadline - loop.time(), wait + ANSWER_SECONDS + self.links.travel_seconds(address))
                status, answer = await self._ask(link, locator.group, body, seconds)
            except (Refused, ProtocolError) as error:
                refusing.add(address)
                if at is not None or refusing.issuperset(locator.candidates(0)):
                    raise
                last_error = str(error)
            except AegisError as error:
                last_error = str(error)
            else:
                if status == wire.OK:
                    return answer
                error_ = ShardSplit(what, locator.group) if status == wire.OUTDATED else final_error(status, answer)
                if error_ is not None:
                    raise error_
                last_error = address + (_REFUSALS.get(status) or f": {reply_text(answer)}")
            self._leave(locator, address, attempts)
            if once_at:
                break
            attempts += 1
            pause = PAUSE_SECONDS * min(attempts, 8) * self._random.uniform(0.5, 1.0)
            await asyncio.sleep(min(pause, max(deadline - loop.time(), 0.0)))
        if refusing and (why := self.links.replacement):
            raise Refused(f"{what}: {why}")
        text = f"{what}: no replica could answer within {round(timeout, 2):g} s; {locator.label}{last_error}"
        raise DeadlineExceeded(text) if was_sent else Unavailable(text)

    def _choose(self, locator: Locator) -> str:
        """Return the address of the group's current replica, chosen at random on the first read."""
        if locator.group not in self._chosen:
            self._chosen[locator.group] = self._random.choice(locator.candidates(0))
        return self._chosen[locator.group]

    def _leave(self, locator: Locator, address: str, failures: int) -> None:
        """Switch the group's reads from `address` to another replica, if one is known."""
        locator.on_missed()
        if self._chosen.get(locator.group) == address:
            others = [each for each in locator.candidates(failures) if each != address]
            self._chosen[locator.group] = self._random.choice(others) if others else address

    async def _ask(self, link: Link, group: GroupId, body: bytes, seconds: float) -> Answer:
        """Send one request and return its answer. Raises Unavailable if none comes within `seconds`."""
        number = self._next_number
        self._next_number += 1
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self._waiting[number] = (link, future)
        try:
            link.connection.send(wire.encode_request(wire.READ, group, number, body))
            async with asyncio.timeout(seconds):
                return await future
        except TimeoutError:
            raise Unavailable(f"{link.address} didn't respond for {seconds:.1f} s") from None
        finally:
            del self._waiting[number]

    def _on_replies(self, link: Link, packets: Sequence[bytes]) -> None:
        """Hand answers to the reads that wait for them."""
        for packet in packets:
            number, status, body = wire.decode_reply(packet)
            waiting = self._waiting.get(number)
            if waiting is not None and not waiting[1].done():
                waiting[1].set_result((status, body))
            elif number == wire.ORIGIN_NOTICE:
                self.links.on_origin_notice(link, body)
            elif number == wire.SETTINGS_NOTICE:
                self.links.on_settings_notice(link, body)

    def _on_lost(self, link: Link, reason: str) -> None:
        """Fail the reads that wait for an answer by a connection that has ended."""
        self.links.forget(link)
        for asked, future in self._waiting.values():
            if asked is link and not future.done():
                future.set_exception(Unavailable(reason))

    def close(self) -> None:
        """Close all connections. Reads that wait raise Unavailable."""
        self._is_closed = True
        for _, future in self._waiting.values():
            if not future.done() and not future.get_loop().is_closed():
                future.set_exception(Unavailable("the client was closed"))
        self.links.close()
