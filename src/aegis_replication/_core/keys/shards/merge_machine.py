"""The leader-only commands that merge two shards, and the state that they change.

The donor's Freeze begins a generation that no map names, so every request to it is outdated from then on. The
receiver's log carries the donor's snapshot in Stage commands, and TakeOver is the commit point.
"""

from collections.abc import Callable, Iterable, Iterator
from io import BytesIO
from itertools import chain, islice
from typing import Final

import msgspec
from msgspec.structs import replace

from aegis_replication._base.ids import GroupId, SessionId
from aegis_replication._core.sharding.shard_machine import ShardState, Split, shard_state_of
from aegis_replication._core.transactions.commands import Vote
from aegis_replication._keys.coordination.history import History
from aegis_replication._keys.coordination.merging import Merging, append_shifted, donor_limits, interleave
from aegis_replication._keys.coordination.state import TrackedState
from aegis_replication._keys.coordination.tables import MemoryRowQueue
from aegis_replication._keys.machine import make_history_id
from aegis_replication._keys.snapshot_formats import SnapshotFormat
from aegis_replication.errors import InvalidCommand
from aegis_replication.log import FORMAT_INTERLEAVING, FORMAT_SHARDING
from aegis_replication.state_machine.base import STEP_KEYS, Machine, Steps
from aegis_replication.state_machine.coordination import Annul, Track
from aegis_replication.state_machine.limits import REVISION_HIGHEST, KeyValueLimits
from aegis_replication.state_machine.message import Message, no_keys
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.state_machine.store import OrderedStore, copy_items

_FORMAT_6_HISTORY_BYTES: Final = 4 * 1024 * 1024
_TAKEOVERS_KEPT: Final = 16
"""How much history a donor keeps in entry format 6, and how many takeovers a receiver remembers.

Replicated state depends on both.
"""

_LENGTH_BYTES: Final = 4


class _MergeCommand(Message, frozen=True):
    """A step of a merge. Result: None."""

    result = None
    format_lowest = FORMAT_SHARDING
    footprint = no_keys  # the handlers check for locks themselves

    def validate(self, limits: KeyValueLimits) -> None:
        """Refuse the command from any client."""
        raise InvalidCommand(f"only a shard's leader makes a {type(self).__name__}: use `aegis shard merge`")


class Freeze(_MergeCommand, frozen=True, tag=65):
    """Stop serving for good, unless a transaction is prepared or on record."""


class Decline(_MergeCommand, frozen=True, tag=66):
    """Record that the shard will never freeze for the merge orders up to `order`."""

    order: int
    why: str

    result, footprint, validate = None, no_keys, _MergeCommand.validate


class Stage(_MergeCommand, frozen=True, tag=67):
    """Keep block `number` of the donor's snapshot, and drop any later ones. Each leader begins with block 0."""

    number: int
    block: bytes

    result, footprint, validate = None, no_keys, _MergeCommand.validate


class TakeOver(_MergeCommand, frozen=True, tag=68):
    """Join the staged state to this one and begin `generation`, unless a transaction is prepared."""

    donor: GroupId
    generation: int
    boundary: bytes  # the token at which the two ranges meet
    is_left: bool  # whether the donor has the tokens below it
    lease_clock_ms: int = 0  # the leader's reading, which the replicated clock may lag

    result, footprint, validate = None, no_keys, _MergeCommand.validate


class MergeProgress(msgspec.Struct, frozen=True, array_like=True):
    """The replicated merge state of a shard: whether it is frozen, its last declined order, and its takeovers."""

    is_frozen: bool = False
    declined: tuple[int, str] = (0, "")  # the fields of the last Decline
    takeovers: tuple[TakeOver, ...] = ()  # the oldest first


_HEAD_DECODER: Final = msgspec.msgpack.Decoder(tuple[str, int, int, int])  # kind, format, staged blocks, 0


class MergingState(ShardState):
    """A ShardState that can merge. `adopt_sessions` is `SessionMachine.adopt` of the sessions around it."""

    def __init__(
        self,
        close: Callable[[SessionId, int, Vote], None],
        store: OrderedStore | None,
        adopt_sessions: Callable[[SessionMachine], None],
    ) -> None:
        super().__init__(close, store)
        self._adopt_sessions = adopt_sessions
        self.merges = MergeProgress()
        self.staged: list[bytes] = []
        self.partners: dict[GroupId, MergingState] = {}  # this node's replica of the other shard; only for queries
        self._handlers |= {Freeze: self._stop, Decline: self._decline, Stage: self._stage, TakeOver: self._take_over}

    # --- the donor ---

    def _stop(self, command: Freeze) -> Steps:
        """Begin the last generation, and drop the history that is too old to be copied."""
        if self.intents.prepared or self.intents.records:
            return
        self.generation += 1
        self.merges = replace(self.merges, is_frozen=True)
        if self.tracked is not None:
            history = self.tracked.history
            is_old = self.entry_format < FORMAT_INTERLEAVING
            yield from history.shorten(
                *(history.rows_max, _FORMAT_6_HISTORY_BYTES) if is_old else donor_limits(history)
            )

    def _decline(self, command: Decline) -> None:
        """Record a declined order."""
        self.merges = replace(self.merges, declined=(command.order, command.why))

    # --- the receiver ---

    def _stage(self, command: Stage) -> None:
        """Keep a block."""
        self.staged[command.number :] = [command.block]

    def _split(self, command: Split) -> Steps:
        """Split, and drop the staged blocks: the donor may now adjoin the new shard."""
        self.staged = []
        return super()._split(command)

    def _take_over(self, command: TakeOver) -> Steps:
        """Load the staged snapshot into a machine in memory, and absorb that."""
        if self.intents.prepared:  # a locked range would come to include the donor's keys
            return
        state = MergingState(self._close, None, self._adopt_sessions)
        state.instances.classes = self.instances.classes
        donor = SessionMachine(state)
        for _ in donor.restore_in_steps(from_blocks(self.staged)):
            yield STEP_KEYS
        twin = self.partners.get(command.donor)
        if twin is not None and twin.merges.is_frozen and twin.tracked and state.tracked:
            state.tracked.history.learn(twin.tracked.history.knowledge())
        yield from self._copy_state(state, command)
        for _ in state.free_memory():  # it is in reference cycles
            yield STEP_KEYS // 10  # writes wait meanwhile, and dropping a row costs far less than applying one
        self._complete_takeover(donor, command)
        donor.forget_sessions()

    def absorb(self, machine: SessionMachine, command: TakeOver) -> Steps:
        """Add the keys, leases, history, instances, marks and sessions of a donor's machine, which it uses up."""
        yield from self._copy_state(shard_state_of(machine), command)
        self._complete_takeover(machine, command)

    def _copy_state(self, donor: ShardState, command: TakeOver) -> Steps:
        """Add the keys, leases, history, instances and marks of a donor."""
        if donor.tracked is not None:
            history = donor.tracked.history
            self._enable_tracking(Track(make_history_id(history.id, 0), history.rows_max, history.bytes_max))
        yield from copy_items(donor.store, self.store, None if self.tracked is None else self.tracked.reindex)
        if self.tracked is not None:
            yield from self._join_history(self.tracked.history, donor, command)
        self._revision = max(self._revision, donor.revision)
        if self.tracked is not None:
            yield from self._join_leases(self.tracked, donor.tracked, command.lease_clock_ms)
        yield from self.instances.absorb(donor.instances)
        self.marks.absorb(donor.marks)
        self._rebuild_handlers()

    def _complete_takeover(self, donor: SessionMachine, command: TakeOver) -> None:
        """Add the donor's sessions, and begin the new generation. No step may follow, since replicas act on that."""
        self._adopt_sessions(donor)
        self.generation, self.staged, self.split_off = command.generation, [], None  # a recovery ignores releases
        self.merges = replace(self.merges, takeovers=(*self.merges.takeovers, command)[-_TAKEOVERS_KEPT:])

    def _join_leases(self, own: TrackedState, donor: TrackedState | None, clock_ms: int) -> Steps:
        """Add the donor's leases with the time that they have left. One that both shards have keeps the longer time.

        A lease that either shard has annulled ends.
        """
        leases = own.leases
        leases.clock_ms = max(leases.clock_ms, clock_ms)
        if donor is not None:
            for lease in donor.leases.snapshot():
                deadline_ms = leases.clock_ms + lease.deadline_ms - donor.leases.clock_ms
                known = leases.get(lease.id) or leases.get_mark(lease.id) or lease
                if known is not lease:
                    deadline_ms = max(deadline_ms, known.deadline_ms)
                leases.put(replace(known if known.ttl_ms else lease, deadline_ms=deadline_ms))
                if not (known.ttl_ms and lease.ttl_ms):
                    yield from self._handlers[Annul](Annul(lease.id))
                yield 1

    def _join_history(self, own: History, donor: ShardState, command: TakeOver) -> Steps:
        """Add the donor's changes to the history, and give it an id that no other merge yields."""
        tokens = (command.boundary, None), (b"", command.boundary)
        theirs = donor.tracked.history if donor.tracked else History(MemoryRowQueue(), own.id, donor.revision, 0, 0)
        receiver = Merging(own, tokens[not command.is_left], self._revision)
        given, id = Merging(theirs, tokens[command.is_left], donor.revision), make_history_id(own.id, command.donor)
        if self.entry_format < FORMAT_INTERLEAVING and not (own.ancestry.parts or theirs.ancestry.parts):
            yield from theirs.shorten(own.rows_max // 2, own.bytes_max // 2)  # so that own rows survive
            # Beyond this bound, every replica of an earlier release stopped before it could answer a write.
            if shifted_revision(self, donor) <= REVISION_HIGHEST:
                self._revision = yield from append_shifted(receiver, given if donor.tracked else None, id)
                return
        yield from interleave(receiver, given, id)

    # --- snapshots ---

    def freeze(self) -> Iterator[bytes]:
        """Return a consistent copy of the state. If the shard has taken part in a merge, that progress comes first."""
        if self.merges == MergeProgress() and not self.staged:
            return super().freeze()
        head = (self.kind, SnapshotFormat.MERGES, len(self.staged), 0)
        return chain(map(msgspec.msgpack.encode, (head, self.merges, *self.staged)), super().freeze())

    def restore_in_steps(self, pieces: Iterable[bytes]) -> Iterator[None]:
        """Replace the state with the one that `freeze` wrote, in bounded steps (`base.restore_in_steps`)."""
        stream = iter(pieces)
        first = next(stream, b"")
        kind, format_version, count, _ = _HEAD_DECODER.decode(first)
        merges, staged = MergeProgress(), []
        if (kind, format_version) == (self.kind, SnapshotFormat.MERGES):
            merges = msgspec.msgpack.decode(next(stream, b""), type=MergeProgress)
            for piece in islice(stream, count):
                staged.append(msgspec.msgpack.decode(piece, type=bytes))
                yield
        else:
            stream = chain([first], stream)
        yield from super().restore_in_steps(stream)
        self.merges, self.staged = merges, staged

    def free_memory(self) -> Iterator[None]:
        """Do as `ShardState.free_memory`, and forget the staged blocks."""
        self.staged = []
        return super().free_memory()


def shifted_revision(receiver: ShardState, donor: ShardState) -> int:
    """Return the highest revision that a merge of two shards can yield in entry format 6."""
    span = donor.revision - donor.tracked.history.floor if donor.tracked else 0
    return max(receiver.revision + span, donor.revision)


def merging_state_of(machine: Machine) -> MergingState:
    """Return the state in a shard's machine, however it is wrapped."""
    state = shard_state_of(machine)
    assert isinstance(state, MergingState), f"{type(state).__name__} can't merge"
    return state


def to_blocks(pieces: Iterable[bytes], block_bytes: int) -> Iterator[bytes]:
    """Yield the pieces of a snapshot, each after its length, in blocks of at most `block_bytes`."""
    pending = bytearray()
    for piece in pieces:
        pending += len(piece).to_bytes(_LENGTH_BYTES, "little") + piece
        while len(pending) > block_bytes:
            yield bytes(pending[:block_bytes])
            del pending[:block_bytes]
    yield bytes(pending)


def from_blocks(blocks: list[bytes]) -> Iterator[bytes]:
    """Yield the pieces that `to_blocks` was given."""
    stream = BytesIO(b"".join(blocks))
    while length := stream.read(_LENGTH_BYTES):
        yield stream.read(int.from_bytes(length, "little"))
