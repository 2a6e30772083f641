"""The leader's part in replicating users' classes: it runs each command, and logs the effect in place of the call.

Commands run in the order of their admission, on drafts: decoded copies of instances that are ahead of the log. So a
command needn't wait until the one before it is committed. Callers are answered only when the effect is applied, so
nobody sees an outcome that rests on uncommitted state.

Safety doesn't depend on anything here. A replica applies an effect only to the state that its command ran on, and only
once for each session and sequence. This module merely avoids making effects that would be refused.
"""

from collections import deque
from collections.abc import Generator, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from aegis_replication._base.ids import SessionId
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_invalid, reply_with
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._keys.instances.classes import NO_ROOM, Draft, InstanceClass, Unreadable, explain_missing
from aegis_replication._keys.instances.encoded import ABSENT_TOKEN, CALLS_TOKEN, EncodedInstance
from aegis_replication._keys.instances.messages import (
    SOLE_KEY,
    CallInstance,
    Change,
    DeleteInstance,
    Effect,
    EffectPart,
    InstanceCommand,
    Meanings,
    SoleCall,
    SoleEffect,
    SoleEffectPart,
)
from aegis_replication._keys.instances.state import Instances
from aegis_replication._keys.machine import make_history_id
from aegis_replication.errors import InvalidArgument, InvalidCommand
from aegis_replication.log import FORMAT_PREVIOUS
from aegis_replication.state_machine.base import Failure, SessionCommand
from aegis_replication.state_machine.commands import encode_command, encode_query

_CALLS_PER_TURN: Final = 8  # of those that have waited. Others run as they arrive, within the time of a turn.
_EFFECTS_PER_ENTRY: Final = 32  # see `Calls.is_entry_due`; an entry may hold more
_NO_STATE: Final = -1  # a token that no instance has

_WAIT: Final = 0
"""The step of a call that can't go on before another event. Any other step only lets the turn end."""

_Work: TypeAlias = Iterator[int | Reply]
"""The steps of a call. A reply refuses the call, and is its last step."""


_Address: TypeAlias = tuple[str, bytes]  # a class name and a key

_split_command = msgspec.msgpack.Decoder(tuple[bytes, int, int, msgspec.Raw]).decode


class _Call(msgspec.Struct, gc=False):
    """A client's command that waits to be run."""

    session: SessionId
    sequence: int
    floor: int
    message: InstanceCommand
    size_bytes: int
    caller: Caller


class _Logged(msgspec.Struct, gc=False):
    """An effect or a deletion that is on its way through the log."""

    position: int  # it is applied or lost once `Intake.finished_count` has reached this
    command: tuple[SessionId, int]
    address: _Address
    draft: Draft | None  # None after a deletion


class Resident(NamedTuple):
    """An instance that stays in memory."""

    address: _Address
    instance: EncodedInstance
    has_draft: bool
    is_large: bool  # whether decoding it takes so long that its draft is never dropped


class Calls:
    """The calls of users' classes on one replica while it leads. `sole` names the group's `state_machine`, if any."""

    def __init__(self, leader: Replica, instances: Instances, limits: ReplicaLimits, sole: str) -> None:
        self._leader, self.instances, self._limits, self.sole = leader, instances, limits, sole
        sessions = leader.commands.parts.sessions
        assert sessions is not None, f"the machine of group {leader.group} has no sessions"
        self._intake, self._sessions = leader.commands.intake, sessions
        self._effect_type = SoleEffect if sole else Effect
        self.part_bytes = limits.frame_bytes  # a larger effect is logged in parts of this size
        self._waiting: deque[_Call] = deque()
        self._waiting_bytes = 0
        self._work: _Work | None = None  # what is left of the first waiting call
        self.is_ready = False  # whether `advance` has work without a further event
        self._logged: deque[_Logged] = deque()
        self._logged_commands: set[tuple[SessionId, int]] = set()
        self._newest: dict[_Address, _Logged] = {}  # the last of `_logged` for each instance
        self._draft_bytes_max: int | None = None  # see `limit_drafts`
        self._last_address: _Address | None = None  # of the last draft that was loaded
        self._token = 0  # the last one that was drawn
        self._clock_ms = 0  # the Unix time of the turn at `ran_ms`
        self.ran_ms: float | None = None  # the time of the current turn, if a command has run in it
        # Whether the applied state and `_logged` together tell the state of each instance at the end of the log.
        self._is_current = False
        self._refused_count = 0  # `Instances.refused_count` when that was checked last

    @property
    def is_busy(self) -> bool:
        """Whether `advance` must be called after entries were applied."""
        return bool(self._waiting or self._logged)

    @property
    def is_entry_due(self) -> bool:
        """Whether the turn should end, so that the next commands run while the effects so far are replicated."""
        is_enough = self.ran_ms is not None and len(self._intake.commands) >= _EFFECTS_PER_ENTRY
        return is_enough and self._leader.commands.may_propose()

    def residents(self) -> Iterator[Resident]:
        """Yield the resident instances, with the least recently written ones of each class first."""
        for name, table in self.instances.tables.items():
            for key, instance in table.residents():
                has_draft = instance.draft is not None or (name, key) in self._newest
                yield Resident((name, key), instance, has_draft, instance.size_bytes > table.residency.row_bytes_max)

    def limit_drafts(self, spare_bytes: int) -> None:
        """Let the idle drafts of small residents grow by an encoded size of `spare_bytes`, or shrink if negative."""
        self._draft_bytes_max = sum(each.size_bytes for each in self._with_spare_drafts()) + spare_bytes
        self._drop_drafts()

    def _with_spare_drafts(self) -> list[EncodedInstance]:
        """Return the small residents with an idle draft, except for the last command's, which may be repeated."""
        small = (each for each in self.residents() if not each.is_large and each.address != self._last_address)
        return [each.instance for each in small if each.instance.draft is not None]

    def _drop_drafts(self) -> None:
        """Drop the oldest drafts that exceed the limit of `limit_drafts`."""
        if self._draft_bytes_max is not None:
            left = self._draft_bytes_max
            for instance in reversed(self._with_spare_drafts()):
                if (left := left - instance.size_bytes) < 0:
                    instance.draft = None

    def add(self, command: SessionCommand[Any], body: bytes, caller: Caller, replies: list[Reply]) -> None:
        """Run a client's command, or queue it behind others. Raises InvalidCommand."""
        session, sequence, floor, message = command
        if self.sole:
            encoded = message.call if type(message) is SoleCall else bytes(_split_command(body)[3])
            message = CallInstance(self.sole, SOLE_KEY, encoded)
        call = _Call(session, sequence, floor, message, len(body), caller)
        if not self._waiting:
            if self._leader.commands.status.is_between_entries and self._step(call, replies):
                return
        elif (
            len(self._waiting) >= self._limits.waiting_commands
            or self._waiting_bytes >= self._leader.raft.config.max_uncommitted_bytes
        ):
            replies.append(reply_with(caller, wire.OVERLOADED, f"{len(self._waiting):,} calls wait: try again later"))
            return
        self._waiting.append(call)
        self._waiting_bytes += call.size_bytes

    def advance(self, replies: list[Reply]) -> None:
        """Forget the effects that have been applied, and run waiting calls."""
        self.is_ready = False
        if self._leader.commands.status.is_between_entries:
            self._forget_finished()
            self._run_waiting(replies)

    def take_all(self) -> list[Caller]:
        """Forget all drafts, and remove the waiting calls, none of which has had an effect. Return their callers."""
        callers = [each.caller for each in self._waiting]
        self._waiting, self._logged, self._logged_commands, self._newest = deque(), deque(), set(), {}
        self._waiting_bytes, self._work, self._is_current, self.is_ready = 0, None, False, False
        return callers

    def _run_waiting(self, replies: list[Reply]) -> None:
        """Run a bounded number of waiting calls."""
        waiting = self._waiting
        for _ in range(min(len(waiting), _CALLS_PER_TURN)):
            if not self._step(waiting[0], replies):
                return
            self._waiting_bytes -= waiting.popleft().size_bytes
        self.is_ready = bool(waiting)

    def _step(self, call: _Call, replies: list[Reply]) -> bool:
        """Begin or continue the work on the first call, and return whether it is done."""
        work, self._work = self._work or self._process(call), None
        try:
            step = next(work, None)
        except InvalidArgument as error:
            step = reply_invalid(call.caller, error)
        if isinstance(step, int):
            self._work, self.is_ready = work, step != _WAIT
            return False
        if step is not None:
            replies.append(step)
        return True

    def _forget_finished(self) -> None:
        """Drop the drafts whose effects are applied or lost. After a refusal, no draft can be trusted."""
        logged, finished = self._logged, self._intake.finished_count
        while logged and logged[0].position <= finished:
            done = logged.popleft()
            self._logged_commands.discard(done.command)
            if self._newest.get(done.address) is done:
                del self._newest[done.address]
                table = self.instances.tables.get(done.address[0])
                if table is not None and (resident := table.resident(done.address[1])) is not None:
                    resident.draft = done.draft  # decoding it again would take too long
        if self.instances.refused_count != self._refused_count:
            self._refused_count, self._is_current = self.instances.refused_count, False

    # --- one call ---

    def _process(self, call: _Call) -> _Work:
        """Turn a call into a command of the log, or yield its refusal. Raises InvalidArgument."""
        raft, message = self._leader.raft, call.message
        if self.instances.are_withheld and isinstance(message, CallInstance) and self._is_new(call):
            raise InvalidCommand(f"{explain_missing(self._leader.node, message.class_name)}. Nothing was done")
        while raft.configurations.current.format < FORMAT_PREVIOUS:
            yield _WAIT
        if not self._is_current:
            yield from self._wait_for_log()
            # Tokens count on from a hash, so that those of different leaders and shards don't meet.
            self._token = (
                CALLS_TOKEN + make_history_id(self._leader.group, raft.term, raft.log.last_stamp, self._token) // 2
            )
            self._is_current = True
        if reason := self._intake.refusal(call.size_bytes, self._leader.commands.applied):
            yield reply_with(call.caller, wire.OVERLOADED, reason)
        elif not self._is_new(call):
            # Through the log, the session answers with the result of the earlier attempt, or with its refusal.
            self._append(call, self._effect_type(message.class_name, message.key, _NO_STATE, 0, 0, 0, b""))
        elif isinstance(message, DeleteInstance):
            self._append(call, message)
            self._remember(call, None)
        else:
            try:
                if refusal := (yield from self._run(call, message)):
                    yield refusal
            except Unreadable as error:
                raise InvalidCommand(f"{error}. Nothing was done") from None

    def _is_new(self, call: _Call) -> bool:
        """Return whether the session of a call would let its effect be applied."""
        return not call.session or (
            (call.session, call.sequence) not in self._logged_commands
            and self._sessions.would_run(call.session, call.sequence, call.floor)
        )

    def _run(self, call: _Call, message: CallInstance) -> Generator[int, None, Reply | None]:
        """Run a command and log its effect, or return its refusal. Raises InvalidCommand or Unreadable."""
        leader, name = self._leader, message.class_name
        if (cls := self.instances.classes.get(name)) is None:
            raise InvalidCommand(f"{explain_missing(leader.node, name)}. Nothing was done")
        while (table := self.instances.tables.get(name)) is not None and table.doubts and table.advance_check():
            yield 1
        if table is not None and table.conflict:
            raise Unreadable(table.conflict)
        try:
            command = cls.decode_command(message.call)
        except Exception as error:
            raise cls.refusal_for(error) from None
        findings = table.doubts.findings if table is not None and table.doubts else None
        newest = self._newest.get((name, message.key))
        draft = (newest and newest.draft) or (yield from self._load(cls, message.key, is_deleted=newest is not None))
        state, base, base_clock_ms = draft.encoded, draft.encoded.token, draft.encoded.clock_ms
        if self.ran_ms != leader.now_ms:
            self.ran_ms, self._clock_ms = leader.now_ms, leader.commands.stamp_ms(leader.now_ms, leader.wall_ms)
        # The clock of a shard that was split off may be behind its parent's.
        clock_ms = state.clock_ms if state.clock_ms > self._clock_ms else self._clock_ms
        self._token = state.token = token = self._token + 1
        draft.index, state.clock_ms, draft.instance["clock_ms"] = draft.index + 1, clock_ms, clock_ms
        try:
            result, edits = cls.run_command(draft, command, may_grow=not leader.shortage)
            has_failed = type(result) is Failure
            if result is NO_ROOM or (leader.shortage and base == ABSENT_TOKEN and not has_failed):
                # The draft is kept, because clients repeat a refused call, and others would wait for each decoding.
                state.token, state.clock_ms, draft.index = base, base_clock_ms, draft.index - 1
                if newest is None and table is not None and (resident := table.resident(message.key)) is not None:
                    resident.draft = draft
                return leader.refuse_growth(call.caller)
            if has_failed and base == ABSENT_TOKEN:  # the instance isn't created
                token, changes = ABSENT_TOKEN, list[Change]()
            else:
                for edit in edits:
                    state.edit(edit)
                changes, draft.unlogged = [*draft.unlogged, *edits], []
            outcome = encode_query(result.detail if has_failed else result)
            meanings = self._meanings_for(cls, base, state, changes) if cls.meanings else {}
            if findings:
                meanings = meanings | {path: each | meanings.get(path, {}) for path, each in findings.items()}
            effect = self._effect_type(
                name, message.key, base, token, draft.index, clock_ms, outcome, changes, has_failed, meanings
            )
            body = encode_command(call.session, call.sequence, call.floor, effect)
        except Exception as error:  # only the draft has changed, so the node can go on without it
            state.token, self._is_current = _NO_STATE, False
            raise cls.refusal_for(error) from None
        if len(body) > self.part_bytes:
            yield from self._log_in_parts(call, encode_query(Effect(*msgspec.structs.astuple(effect))))
        else:
            self._intake.append(body, call.caller)
        self._remember(call, None if token == ABSENT_TOKEN else draft)
        return None

    def _meanings_for(self, cls: InstanceClass, base: int, state: EncodedInstance, changes: list[Change]) -> Meanings:
        """Return the meanings that the effect with these changes must add to its table."""
        table = self.instances.tables.get(cls.kind)
        if base == CALLS_TOKEN:  # nothing was recorded of the other instances that logged calls have made
            return cls.meanings
        if table is None:
            return cls.unrecorded_meanings({}, state, changes)
        meanings = cls.unrecorded_meanings(table.meanings, state, changes) if table.lacks_meanings else {}
        # Deletions that are on their way may empty the table, which drops its meanings.
        if base == ABSENT_TOKEN and len(table.rows) <= len(self._logged):
            meanings |= {path: each | meanings.get(path, {}) for path, each in table.meanings.items()}
        return meanings

    def _load(self, cls: InstanceClass, key: bytes, *, is_deleted: bool) -> Generator[int, None, Draft]:
        """Return a draft of an instance's applied state, or of an absent instance, in steps. Raises Unreadable."""
        table = self.instances.tables.get(cls.kind)
        if table is None or is_deleted:
            stored, index = EncodedInstance(ABSENT_TOKEN, 0, {}), 0
        else:
            stored, index = table.find(key)
            kept, stored.draft, self._last_address = stored.draft, None, (cls.kind, key)
            # The draft of logged calls has the stored instance itself, and follows their rules.
            if kept is not None and kept.encoded is not stored and kept.encoded.token == stored.token:
                draft: Draft = kept
                return draft
            if table.resident(key) is not None:
                self._drop_drafts()
                stored = stored.copy()
        try:
            return (yield from cls.make_draft(stored, index))
        except Exception as error:
            raise cls.refusal_for(error) from None

    def _log_in_parts(self, call: _Call, effect: bytes) -> Generator[int]:
        """Log an effect that is larger than an entry, one part at a time. Other commands are logged in between."""
        leader, size = self._leader, self.part_bytes
        kind = SoleEffectPart if self.sole else EffectPart
        last = (len(effect) - 1) // size
        yield from self._wait_for_intake()  # its last command may be the last part of another effect
        for number in range(last):
            while not leader.commands.may_propose():
                yield _WAIT
            part = kind(number, effect[number * size : (number + 1) * size], False)
            index = leader.commands.propose_own(encode_command(b"", 0, 0, part), leader.now_ms, leader.wall_ms)
            yield 1
            while leader.commands.applied < index:
                yield _WAIT
        self._append(call, kind(last, effect[last * size :], True))

    def _append(self, call: _Call, command: Any) -> None:
        """Queue a command for the log in place of a call."""
        self._intake.append(encode_command(call.session, call.sequence, call.floor, command), call.caller)

    def _remember(self, call: _Call, draft: Draft | None) -> None:
        """Note that the command which was queued last leaves its instance as `draft`, or absent."""
        address, command = (call.message.class_name, call.message.key), (call.session, call.sequence)
        self._logged.append(logged := _Logged(self._intake.pin(), command, address, draft))
        self._logged_commands.add(command)
        self._newest[address] = logged

    def _wait_for_intake(self) -> Generator[int]:
        """Wait until the commands that were admitted so far are applied or lost."""
        position = self._intake.pin()
        while self._intake.finished_count < position:
            yield _WAIT

    def _wait_for_log(self) -> Generator[int]:
        """Wait until the applied state has all changes of instances, including those of earlier leaders."""
        yield from self._wait_for_intake()
        last_index = self._leader.raft.log.last_index
        while self._leader.commands.applied < last_index:
            yield _WAIT
        self._forget_finished()
