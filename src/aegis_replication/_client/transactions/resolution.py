"""Client-side resolution of transactions. If the client fails to finish, the shard leaders take over."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._client.rpc.groups import Group
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.commands import Decide, Forget, Resolution, Resolve, TransactionId
from aegis_replication._core.transactions.resolution import Step, commands_for, decide_step, steps_after
from aegis_replication.errors import AegisError
from aegis_replication.state_machine.commands import NO_SESSION, encode_command

SEND_SECONDS: Final = 2.0  # timeout of a background command; the leaders have taken over by then
FORGET_SECONDS: Final = 0.2  # batching delay of Forget steps; a commit record blocks nothing
FORGET_SECONDS_MAX: Final = 1.0  # for so long they wait for a Commit, whose log entry they can share
CLOSE_SECONDS: Final = 0.5  # how long a closing client keeps resolving


class TransactionResolver:
    """Sends resolution steps and their follow-up steps, batched into commands."""

    def __init__(self, groups: Mapping[GroupId, Group]) -> None:
        self._groups = groups
        # Steps that leave in the next iteration of the event loop, and those that leave after FORGET_SECONDS.
        self._soon: list[Step] = []
        self._later: list[Step] = []
        self._later_due = 0.0
        self._sent: set[asyncio.Future[bytes]] = set()

    def add(self, steps: list[Step]) -> None:
        """Take `steps` in the background."""
        for step in steps:
            if step.kind is Forget:
                if not self._later:
                    loop, self._later = asyncio.get_running_loop(), []  # an earlier timer keeps the empty list
                    self._later_due = loop.time() + FORGET_SECONDS
                    loop.call_later(FORGET_SECONDS_MAX, self._flush, self._later)
                self._later.append(step)
            else:
                if not self._soon:
                    asyncio.get_running_loop().call_soon(self._flush, self._soon)
                self._soon.append(step)

    def before_commit(self) -> None:
        """Send the Forget steps if they are due."""
        if self._later and asyncio.get_running_loop().time() >= self._later_due:
            self._flush(self._later)

    async def complete(self, steps: list[Step], deadline: float) -> list[tuple[Resolution, Any]]:
        """Take `steps` and all that follow, and return each command with its result. Raises the first error."""
        done = []
        for shard, command in commands_for(steps):
            with suppress(ShardSplit):
                await (answer := self._send(shard, command, seconds_until(deadline)))
            result = _result_of(command, answer)
            done += [(command, result), *await self.complete(steps_after(shard, command, result), deadline)]
        return done

    async def resolve(self, transaction: TransactionId, shards: Sequence[GroupId], deadline: float) -> bool | None:
        """Resolve a transaction in `shards`, and return whether it committed; None if it was already resolved."""
        for command, result in await self.complete([decide_step(transaction, shard) for shard in shards], deadline):
            # A missing record proves an abort only if a shard still held locks afterwards.
            if isinstance(command, Resolve) and (result or command.items[0][1]):
                return command.items[0][1]
        return None

    async def close(self) -> None:
        """Finish the steps in the background if that takes only a moment, so that no locks are left behind."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_SECONDS):
                while self._soon or self._later or self._sent:
                    self._flush(self._soon)
                    self._flush(self._later)
                    if self._sent:
                        await asyncio.wait(self._sent)

    def _flush(self, steps: list[Step]) -> None:
        """Send the steps of a list, and empty it."""
        with suppress(AegisError):  # the client is closed
            for shard, command in commands_for(steps):
                answer = self._send(shard, command, SEND_SECONDS)
                answer.add_done_callback(partial(self._on_answered, shard, command))
                self._sent.add(answer)
        steps.clear()

    def _send(self, shard: GroupId, command: Resolution, seconds: float) -> asyncio.Future[bytes]:
        """Send a command outside of any session, and return the future of its answer."""
        if shard not in self._groups:
            merged = asyncio.get_running_loop().create_future()
            merged.set_exception(ShardSplit("resolve transaction", shard))
            return merged
        router, body = self._groups[shard].router, encode_command(NO_SESSION, 0, 0, command)
        call = router.new_call(wire.COMMAND, command, body, seconds, is_internal=True)
        router.send(call)
        return call.future

    def _on_answered(self, shard: GroupId, command: Resolution, answer: asyncio.Future[bytes]) -> None:
        """Queue the follow-up steps of a command if it succeeded."""
        self._sent.discard(answer)
        with suppress(AegisError):
            self.add(steps_after(shard, command, _result_of(command, answer)))


def _result_of(command: Resolution, answer: asyncio.Future[bytes]) -> Any:
    """Return the result in a finished `answer`. A shard that has merged had neither locks nor commit records."""
    try:
        return msgspec.msgpack.decode(answer.result())
    except ShardSplit:
        return [False] * len(command.items) if isinstance(command, Decide) else None
