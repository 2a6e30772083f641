"""The coordinator of one cross-shard batch, which both the client and the simulator use.

All shards except the highest one prepare. The highest one, the primary, validates, writes and decides in one Commit. A
command waits for a lock only while its transaction holds none in a higher shard, which prevents deadlock.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId, SessionId
from aegis_replication._core.transactions.commands import (
    ABORT_AFTER_MS,
    ABORT_AFTER_MS_MAX,
    Commit,
    Prepare,
    Vote,
    agreeing,
    transaction_id,
)
from aegis_replication._core.transactions.resolution import Step, decide_step, resolve_step
from aegis_replication.state_machine.commands import Batch, BatchResult, Condition, Operation


class Part(NamedTuple):
    """One shard's part of a batch."""

    batch: Batch
    positions: list[int]  # of its conditions and operations in the whole batch, where conditions count first


def split_by_shard(
    batch: Batch, shards_of: Callable[[Condition | Operation], Sequence[GroupId]]
) -> dict[GroupId, Part]:
    """Return the part of each shard that a batch touches."""
    found: dict[GroupId, tuple[list[Any], list[Any], list[int]]] = {}
    pieces: tuple[Any, ...] = (*batch.conditions, *batch.operations)
    condition_count = len(batch.conditions)
    for position, piece in enumerate(pieces):
        for shard in shards_of(piece):
            if shard not in found:
                found[shard] = [], [], []
            operations, conditions, positions = found[shard]
            (conditions if position < condition_count else operations).append(piece)
            positions.append(position)
    return {
        shard: Part(Batch(tuple(operations), tuple(conditions)), positions)
        for shard, (operations, conditions, positions) in found.items()
    }


class Coordinator:
    """The attempts to commit one batch.

    An attempt calls `begin`, then `next_round` and `on_vote` until no round is left, and always finishes with `end`.
    """

    __slots__ = (
        "_contacted_shards",
        "_is_in_order",
        "_others",
        "_parts",
        "_abort_after_ms",
        "_prepared",
        "_votes",
        "anchor",
        "transaction",
    )

    def __init__(self, parts: Mapping[GroupId, Part], abort_after_ms: int = ABORT_AFTER_MS) -> None:
        self._parts = parts
        *self._others, self.anchor = sorted(parts)
        self._abort_after_ms = abort_after_ms
        # Whether shards prepare one after the other and wait for locks, or all at once without waiting.
        self._is_in_order = len(self._others) == 1
        # Of the present attempt: its id, the shards that were sent a command, and their answers.
        self.transaction = b""
        self._contacted_shards: list[GroupId] = []
        self._votes: dict[GroupId, Vote] = {}
        self._prepared = 0  # the number of votes "prepared"

    def begin(self, session: SessionId, sequence: int) -> None:
        """Begin an attempt. Its Commit must be sent under this unused sequence of an open session at the primary."""
        self.transaction = transaction_id(self.anchor, session, sequence)
        self._contacted_shards, self._votes, self._prepared = [], {}, 0

    def next_round(self) -> Mapping[GroupId, Prepare | Commit]:
        """Return the commands to send now, by shard; none unless every shard asked so far has voted "prepared"."""
        if self._prepared != len(self._contacted_shards):
            return {}
        left = self._others[len(self._contacted_shards) :]
        if not left:
            self._contacted_shards.append(self.anchor)
            return {self.anchor: Commit(self.transaction, self._parts[self.anchor].batch, tuple(self._others))}
        shards = left[:1] if self._is_in_order else left
        self._contacted_shards += shards
        return {
            shard: Prepare(self.transaction, self._parts[shard].batch, self._is_in_order, self._abort_after_ms)
            for shard in shards
        }

    def on_vote(self, shard: GroupId, vote: Vote) -> None:
        """Record a shard's vote, and adjust the strategy for the next attempt."""
        self._votes[shard] = vote
        if vote.verdict == "prepared":
            self._prepared += 1
        elif vote.verdict == "locked":
            self._is_in_order = True
        elif vote.verdict == "abandoned":  # else a transaction that needs longer would never commit
            self._abort_after_ms = min(2 * self._abort_after_ms, ABORT_AFTER_MS_MAX)

    @property
    def is_in_doubt(self) -> bool:
        """Whether the Commit was sent and has no vote. Only the primary shard can tell the outcome then."""
        return self.anchor in self._contacted_shards and self.anchor not in self._votes

    @property
    def is_committed(self) -> bool:
        """Whether the primary shard has answered that the transaction is committed."""
        return self.anchor in self._votes and self._votes[self.anchor].verdict == "committed"

    @property
    def reserved_key(self) -> bytes | None:
        """The key whose reservation by an older transaction has stopped this attempt, or None."""
        return next(
            (vote.results[0] for vote in self._votes.values() if vote.verdict == "locked" and vote.results), None
        )

    def end(self) -> list[Step]:
        """Return the steps that release the locks of this attempt. No further round of it may be sent."""
        if self.is_in_doubt:
            return [decide_step(self.transaction, shard) for shard in self._others]
        votes = self._votes
        holding = [
            shard for shard in self._contacted_shards if shard not in votes or votes[shard].verdict == "prepared"
        ]
        return [resolve_step(self.transaction, shard, is_committed=self.is_committed) for shard in holding]

    def result(self) -> BatchResult | None:
        """Return the result of the whole batch; None if this attempt has neither committed nor failed a condition."""
        if not self.is_committed:
            failed = [
                self._parts[shard].positions[vote.failed]
                for shard, vote in self._votes.items()
                if vote.failed is not None
            ]
            return BatchResult(False, (), min(failed)) if failed else None
        results: dict[int, Any] = {}
        for shard, (batch, positions) in self._parts.items():
            for position, result in zip(positions[len(batch.conditions) :], self._votes[shard].results, strict=True):
                # Only a DeleteRange is in several parts, and its counts add up.
                results[position] = results[position] + result if position in results else result
        return BatchResult(True, tuple([results[position] for position in sorted(results)]))


class AgreeingCoordinator(Coordinator):
    """The Coordinator of an engine's command for all shards. The primary commits only if all have the same checksum."""

    __slots__ = ("_checksums",)

    def begin(self, session: SessionId, sequence: int) -> None:
        """Begin an attempt."""
        super().begin(session, sequence)
        self._checksums: set[bytes] = set()

    def next_round(self) -> Mapping[GroupId, Prepare | Commit]:
        """Return the commands to send now, each with an Agreement. Only that of the Commit has checksums."""
        return {
            shard: replace(step, part=agreeing(step.part, self._checksums if shard == self.anchor else ()))
            for shard, step in super().next_round().items()
        }

    def on_vote(self, shard: GroupId, vote: Vote) -> None:
        """Record a shard's vote, whose last result is its checksum."""
        if vote.verdict in ("prepared", "committed"):
            self._checksums.add(vote.results[-1])
            vote = replace(vote, results=vote.results[:-1])
        super().on_vote(shard, vote)
