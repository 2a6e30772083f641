"""The adapter that replicates a user's class, with rollback of failed commands and snapshots based on annotations."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextvars import Context
from functools import partial
from inspect import getattr_static, signature
from itertools import chain, islice
from operator import setitem
from typing import Any, Final, NamedTuple, TypeAlias, Union

import msgspec

from aegis_replication._base.interruptions import (
    can_be_interrupted,
    is_same_kind,
    raise_unless_repeated,
    report_to_program,
)
from aegis_replication.errors import IncompatibleVersion, InvalidArgument, ProtocolError, WrongIdentity
from aegis_replication.log import Entry
from aegis_replication.state_machine._user.api import (
    COMMAND_KIND,
    MARK,
    REPLICATION_ATTRIBUTE,
    Method,
    ReplicationState,
    StateMachine,
    method_of,
    resolve_type_hints,
)
from aegis_replication.state_machine._user.containers import copy_defaults, find_unpreserved_type, in_order, instead_of
from aegis_replication.state_machine._user.failures import (
    confirm_failure,
    failure_from_exception,
    roll_back,
    run_with_full_stack,
)
from aegis_replication.state_machine._user.fields import format_field_paths, requires_all_fields
from aegis_replication.state_machine._user.journal import (
    IS_OTHER_THREAD,
    LOG,
    CallMode,
    FrozenItems,
    Journal,
    TrackedDict,
    TrackedDictOfMutables,
    warn_of_unpreserved_type,
)
from aegis_replication.state_machine._user.shapes import Codec, Unsupported, key_and_value, shape_of_call
from aegis_replication.state_machine.base import (
    INVALID,
    REFUSED,
    CommandMachine,
    DurableCommandMachine,
    Failure,
    Machine,
    MachineBase,
    UnconfirmedFailure,
    contract_of,
)
from aegis_replication.state_machine.commands import join_commands
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.misdirected import misdirected
from aegis_replication.state_machine.sessions import STAMP_LOGICAL_BITS, SessionMachine

FORMAT_VERSION: Final = 1
PIECE_BYTES: Final = 256 * 1024

UPDATE_NODES_FIRST_ADVICE: Final = "update the nodes before their callers"

NEEDS_NODE: Final = Failure(REFUSED, "not answered locally")
"""The answer to a query on a caller's thread, if only the node's thread can run it."""

_CURE: Final = "run the version that wrote it, or a newer one"
_ENCODER = msgspec.msgpack.Encoder()
_ARRAY_OF_TWO: Final = b"\x92"  # msgpack's fixarray
_READ_ONLY: Final = ReplicationState(Journal(), frozenset(), lambda name: None)

RowCodec: TypeAlias = tuple[Callable[[Any], bytes], Callable[[bytes], Any]]


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot's first piece."""

    kind: str
    format_version: int
    clock_ms: int
    index: int
    attributes: tuple[str, ...]


class _Piece(msgspec.Struct, frozen=True, array_like=True):
    """Part of an attribute: some pairs of a tracked dict, or some bytes of another value."""

    attribute: str
    data: bytes


class _Raised(NamedTuple):
    """The outcome of a query that has raised."""

    error: BaseException


_HEAD_DECODER = msgspec.msgpack.Decoder(_Head)
_PIECE_DECODER = msgspec.msgpack.Decoder(_Piece)


class _ValueAttribute:
    """Change tracking and storage for an attribute other than a plain dict, which is handled as a whole."""

    __slots__ = ("_codec", "has_defaults", "is_watched", "where")

    def __init__(self, hint: Any, where: str, codec: type[Codec]) -> None:
        self.where = where
        self._codec = codec(hint)
        # Whether its value can change without being set.
        self.is_watched = self._codec.shape.mutable
        self.has_defaults = self._codec.shape.has_defaults

    def normalized(self, value: Any, journal: Journal) -> Any:
        """Return a value as it would come back from a snapshot."""
        return self._codec.normalized(value)

    def touch(self, state: dict[str, Any], name: str, journal: Journal) -> None:
        """Tell the journal how to put back the value of attribute `name`, which may change from now on."""
        before = state[name]
        if not self.is_watched:
            journal.attributes[name] = partial(setitem, state, name, before), partial(self._settle, state, name, before)
            return
        encoded = self._codec.encode(before)
        journal.attributes[name] = (
            lambda: state.__setitem__(name, self._codec.decode_for_state(encoded)),
            lambda: self._settle(state, name, before, encoded),
        )

    def _settle(self, state: dict[str, Any], name: str, before: Any, encoded: bytes | None = None) -> bool:
        """Replace a changed value by what would come back from a snapshot; returns whether it was changed."""
        value = state[name]
        try:
            if encoded is None and value is before:
                return False
            state[name] = self._codec.normalized(value)  # always, as an unequal value may have equal bytes
            if value is before and self._codec.encode(value) == encoded:
                return False
        except TypeError as error:
            raise TypeError(f"{self.where}: {error}") from None
        if state[name] is not value:  # otherwise it is a number or a string, which keeps its type
            warn_of_unpreserved_type(self.where, value, has_parts=self._codec.shape.has_parts)
        return True

    def row_codec(self, journal: Journal) -> RowCodec:
        """Return the functions that convert the whole value to bytes and back."""
        return self._codec.encode, self._codec.decode_all_fields

    def freeze(self, value: Any, *, with_defaults: bool = False) -> Iterator[bytes]:
        """Return the value as of now in encoded parts."""
        encoded = self._codec.encode(value)
        if with_defaults and self.has_defaults:
            encoded = self._codec.with_defaults(encoded)
        return (encoded[first : first + PIECE_BYTES] for first in range(0, len(encoded), PIECE_BYTES))

    def decode_parts(self, parts: list[bytes], journal: Journal) -> Generator[None, None, Any]:
        """Return the value that `freeze` wrote, in steps."""
        yield
        return self._codec.decode_all_fields(b"".join(parts))


class _DictAttribute:
    """Change tracking and storage for a dict attribute, which is handled key by key."""

    __slots__ = (
        "_dict_class",
        "_keys",
        "_pair_codec",
        "_pair_list_codec",
        "_value_codec",
        "has_defaults",
        "is_watched",
        "where",
    )

    def __init__(self, key: Any, value: Any, where: str, codec: type[Codec]) -> None:
        self.where = where
        self._keys = codec(key)
        self._value_codec = codec(value, beside_set=self._keys.shape.has_set)
        pair: Any = tuple[key, value]
        self._pair_codec, self._pair_list_codec = codec(pair), codec(list[pair])
        self._dict_class = TrackedDictOfMutables if self._value_codec.shape.mutable else TrackedDict
        self.is_watched = False
        self.has_defaults = self._pair_codec.shape.has_defaults

    def normalized(self, value: Any, journal: Journal) -> TrackedDict:
        """Return a dict as it would come back from a snapshot. Raises TypeError if it is not of its type."""
        if not isinstance(value, dict):
            raise TypeError(f"{self.where}: expected a dict, got {type(value).__name__}")
        items: dict[Any, Any] = {}
        try:
            for key, each in dict.items(value):
                items[self._keys.normalized(key)] = self._value_codec.normalized(each)
        except TypeError as error:
            raise TypeError(f"{self.where}: {error}") from None
        return self._dict_class(items, self.where, self._keys, self._value_codec, journal)

    def touch(self, state: dict[str, Any], name: str, journal: Journal) -> None:
        """Tell the journal how to put back the whole dict, which may be replaced from now on."""
        before = state[name]

        def settle() -> bool:
            """If the command has replaced the dict, check and track the new one. Return whether it has."""
            if state[name] is before:
                return False
            warn_of_unpreserved_type(self.where, state[name], has_parts=self._value_codec.shape.mutable)
            state[name] = self.normalized(state[name], journal)
            return True

        journal.attributes[name] = partial(setitem, state, name, before), settle

    def row_codec(self, journal: Journal) -> RowCodec:
        """Return the functions that convert the whole dict to bytes and back."""
        return self._encode, partial(self._decode, journal)

    def _encode(self, value: TrackedDict) -> bytes:
        """Return all items as bytes."""
        return self._pair_list_codec.encode(list(dict.items(value)))

    def _decode(self, journal: Journal, data: bytes) -> TrackedDict:
        """Return the dict that `_encode` wrote."""
        return self._dict_class(
            dict(self._pair_list_codec.decode_all_fields(data)), self.where, self._keys, self._value_codec, journal
        )

    def freeze(self, value: TrackedDict, *, with_defaults: bool = False) -> Iterator[bytes]:
        """Return the items as of now in encoded parts."""
        return self._encode_parts(value.freeze(), with_defaults and self.has_defaults)

    def _encode_parts(self, frozen: FrozenItems, with_defaults: bool) -> Iterator[bytes]:
        """Yield frozen items in parts of about PIECE_BYTES."""
        before, encoded = frozen.before, list[bytes]()
        size = 0
        for pair in zip(frozen.keys, frozen.values, strict=True):
            if before and (value := before.pop(id(pair[1]), None)) is not None:
                encoded.append(_ARRAY_OF_TWO + self._keys.encode(pair[0]) + value)
            else:
                encoded.append(self._pair_codec.encode(pair))
            if with_defaults:
                encoded[-1] = self._pair_codec.with_defaults(encoded[-1])
            size += len(encoded[-1])
            if size >= PIECE_BYTES:
                yield join_commands(encoded)
                encoded, size = [], 0
        if encoded:
            yield join_commands(encoded)

    def decode_parts(self, parts: list[bytes], journal: Journal) -> Generator[None, None, TrackedDict]:
        """Return the dict that `freeze` wrote, a part a step."""
        items: dict[Any, Any] = {}
        for part in parts:
            items.update(self._pair_list_codec.decode_all_fields(part))
            yield
        return self._dict_class(items, self.where, self._keys, self._value_codec, journal)


class UserMachine(MachineBase):
    """The CommandMachine that runs the commands and queries of a user's StateMachine."""

    _compares_with_defaults = True  # whether a comparison has to fill them in

    def __init__(self, machine: StateMachine, codec: type[Codec] = Codec) -> None:
        self.kind = type(machine).__name__
        self.machine = machine
        if REPLICATION_ATTRIBUTE in machine.__dict__:
            raise InvalidArgument(f"this {self.kind} is already replicated: give each node its own instance")
        self._journal = Journal()
        self._attributes = _build_attribute_handlers(machine, codec)
        for name, attribute in self._attributes.items():
            if name not in machine.__dict__:
                raise InvalidArgument(f"{attribute.where} has no value: set it in __init__ or in the class body")
            if lost := find_unpreserved_type(machine.__dict__[name]):
                raise InvalidArgument(
                    f"{attribute.where} is initialized with a {lost}, whose type a snapshot doesn't preserve: "
                    f"{instead_of(lost)}"
                )
            try:
                machine.__dict__[name] = attribute.normalized(machine.__dict__[name], self._journal)
            except TypeError as error:
                raise InvalidArgument(
                    f"{attribute.where} has an initial value that doesn't match its type: {error}"
                ) from None
        # The first value of each attribute, encoded, for attributes that an older snapshot lacks.
        self.initial_parts = {
            name: list(each.freeze(machine.__dict__[name])) for name, each in self._attributes.items()
        }
        # Whether the state holds dataclasses with optional fields.
        self.has_defaults = any(each.has_defaults for each in self._attributes.values())
        self._comparable_initial_parts = self.initial_parts | {
            name: list(each.freeze(machine.__dict__[name], with_defaults=True))
            for name, each in self._attributes.items()
            if each.has_defaults and self._compares_with_defaults
        }
        handlers: dict[type, Callable[[Any], Any]] = {}
        self._queries: dict[type, Callable[[Any], Any]] = {}
        methods = _marked_methods(type(machine))
        # The methods whose parameters hold classes with fields, by the type of their calls.
        self.with_records = {method.arguments: method for method in methods.values() if method.has_records}
        for name, method in methods.items():
            bound = getattr(machine, name)
            if method.kind == COMMAND_KIND:
                handlers[method.arguments] = self._command_handler(bound, method)
            else:
                self._queries[method.arguments] = self._query_handler(bound, method)
        self.handlers: Mapping[type, Callable[[Any], Any]] = handlers
        if not handlers:
            raise InvalidArgument(f"{self.kind} has no @command: nothing could ever change its state")
        self._query_decoder: msgspec.msgpack.Decoder[Any] = msgspec.msgpack.Decoder(Union[(*self._queries, None)])
        watched = frozenset(name for name, each in self._attributes.items() if each.is_watched)
        machine.__dict__[REPLICATION_ATTRIBUTE] = ReplicationState(self._journal, watched, self._on_touch)
        # The queries that need no journal: the state has no value that they could change in place.
        has_mutables = watched or TrackedDictOfMutables in map(type, machine.__dict__.values())
        self._unjournaled_queries = {
            method.arguments: (name, method.answer, _make_argument_getter(method))
            for name, method in methods.items()
            if not (has_mutables or method.has_records)
        }

    def _on_touch(self, name: str) -> None:
        """Have the journal remember attribute `name`, which may change from now on."""
        if name not in self._journal.attributes:
            self._attributes[name].touch(self.machine.__dict__, name, self._journal)

    # --- commands ---

    def begin(self, entry: Entry) -> None:
        """Note the entry of the next commands. Its stamp is their clock."""
        self.machine.__dict__["clock_ms"] = entry.stamp >> STAMP_LOGICAL_BITS
        self.machine.__dict__["index"] = entry.index

    def check(self, command: Any) -> None:
        """Check nothing: decoding has checked the types, and the limits on packets bound the sizes."""

    def explain_unknown_fields(self, decoded: Any, call: bytes | msgspec.Raw) -> str:
        """Name the fields in the arguments of an encoded call that `decoded` has lost; "" if there are none."""
        method = self.with_records.get(type(decoded))
        if method is None or not (unknown := method.unknown_fields(decoded, call)):
            return ""
        return f"this node's {self.kind}.{method.name} takes no field {format_field_paths(unknown)}"

    def check_logged(self, decoded: Any, call: bytes | msgspec.Raw) -> None:
        """Raise IncompatibleVersion if a logged command has lost a field that other replicas apply."""
        if requires_all_fields(call) and (why := self.explain_unknown_fields(decoded, call)):
            raise IncompatibleVersion(f"the log holds a command of another version, and {why}: {_CURE}")

    def _command_handler(self, bound: Callable[..., Any], method: Method) -> Callable[[Any], Any]:
        """Return the function that carries out a command, or undoes it and returns a Failure if it raises."""
        journal, answer, values_of = self._journal, method.answer, _make_argument_getter(method)

        def run_again(decode: Callable[[], Any]) -> None:
            """Run the command as `handle` does, and leave its changes in the journal."""
            call = decode()
            journal.mode = CallMode.COMMAND
            answer(Context().run(bound, *values_of(call)))
            journal.settle()

        def handle(call: Any, *, has_full_stack: bool = False) -> Any:
            """Run the command and return its result; if it raises, undo its changes and return a Failure."""
            journal.mode = CallMode.COMMAND
            try:
                result = answer(Context().run(bound, *values_of(call)))
                journal.settle()  # after `answer` has copied the result, which may be a part of the state
            except MemoryError:  # only this node lacks memory: it must stop, or its state would differ
                raise MemoryError(
                    f"{method.name} ran out of memory on this node. If it stops every node, change it to reject such "
                    "arguments by raising an error, and restart the nodes: the command was not applied anywhere"
                ) from None
            except RecursionError as error:
                journal.rollback()
                # How much of the stack was left for this call differs between nodes, and from start to start.
                return (
                    failure_from_exception(error)
                    if has_full_stack
                    else run_with_full_stack(lambda: handle(call, has_full_stack=True))
                )
            except KeyboardInterrupt:  # meant for the program, not raised by the command
                raise
            except BaseException as error:
                can_repeat = journal.can_repeat
                first = roll_back(journal, error)
                if not (can_repeat and can_be_interrupted()):
                    return failure_from_exception(error)
                return UnconfirmedFailure(lambda decode: confirm_failure(journal, first, partial(run_again, decode)))
            journal.end()  # outside the `try`, because it can't be rolled back halfway
            return result

        return handle

    # --- queries ---

    def query(self, query: bytes) -> Any:
        """Return the answer to an encoded query, or a Failure. Changes nothing."""
        if IS_OTHER_THREAD.get()():
            return self._query_copy(query, self.machine.__dict__)
        try:
            asked, why = self._decode_query(query)
        except Exception as error:  # of a user's types, too
            raise_unless_repeated(error, self._decode_query, query)
            why = misdirected(query, self._queries, self.kind) or f"not a query of {self.kind}: {error}"
            return Failure(INVALID, why)
        if why:
            return Failure(INVALID, f"{why}: {UPDATE_NODES_FIRST_ADVICE}")
        if (handler := self._queries.get(type(asked))) is None:
            return Failure(INVALID, f"not a query of {self.kind}: nil")
        result = handler(asked)
        return self._answer_failed_query(result, handler, query) if type(result) is _Raised else result

    def _decode_query(self, query: bytes) -> tuple[Any, str]:
        """Return a query decoded, and the result of `explain_unknown_fields`."""
        asked = self._query_decoder.decode(query)
        return asked, self.explain_unknown_fields(asked, query) if self.with_records else ""

    def _answer_failed_query(self, first: _Raised, handler: Callable[[Any], Any], query: bytes) -> Any:
        """Return the answer to a query that has raised. If a signal handler may have done that, the query runs again.

        Unlike a command, a query need not be deterministic and leaves the state intact. So an exception that doesn't
        recur is only reported, unless it is meant to end the program.
        """
        outcome = handler(self._query_decoder.decode(query)) if can_be_interrupted() else first
        if type(outcome) is _Raised and is_same_kind(outcome.error, first.error):
            return failure_from_exception(outcome.error)
        errors = [first.error, outcome.error] if type(outcome) is _Raised else [first.error]
        if type(outcome) is _Raised:  # a third run tells which of the two was interrupted
            outcome = handler(self._query_decoder.decode(query))
        for error in errors:
            if type(outcome) is not _Raised or not is_same_kind(outcome.error, error):
                if not isinstance(error, Exception):
                    raise error
                LOG.warning("a query of %s raised %r, but not when it was run again", self.kind, error)
                report_to_program(error, f"a query of {self.kind} was interrupted")
        return failure_from_exception(outcome.error) if type(outcome) is _Raised else outcome

    def _query_copy(self, query: bytes, state: Mapping[str, Any]) -> Any:
        """Run a query on a read-only object with `state`. Raises its errors. NEEDS_NODE: it needs the journal."""
        asked = self._query_decoder.decode(query)
        if type(asked) not in self._unjournaled_queries:
            return NEEDS_NODE
        name, answer, values_of = self._unjournaled_queries[type(asked)]
        copy = object.__new__(type(self.machine))
        copy.__dict__.update({**state, REPLICATION_ATTRIBUTE: _READ_ONLY})
        return answer(getattr(copy, name)(*values_of(asked)))

    def _query_handler(self, bound: Callable[..., Any], method: Method) -> Callable[[Any], Any]:
        """Return the function that runs a query."""
        journal, answer, values_of = self._journal, method.answer, _make_argument_getter(method)

        def handle(call: Any) -> Any:
            """Return the result of the query, or a _Raised if it raises or changes the state."""
            journal.mode = CallMode.QUERY
            try:
                result = answer(Context().run(bound, *values_of(call)))
                journal.require_unchanged(method.name)
            except KeyboardInterrupt:
                journal.rollback()
                raise
            except BaseException as error:
                journal.rollback()
                return _Raised(error)
            return result

        return handle

    # --- snapshots ---

    def freeze(self) -> Iterator[bytes]:
        """Return a consistent copy of the state, as pieces that are made as they are pulled."""
        machine = self.machine
        head = _Head(self.kind, FORMAT_VERSION, machine.clock_ms, machine.index, tuple(self._attributes))
        return _snapshot_pieces(head, self._freeze_attributes())

    def _freeze_attributes(self, *, with_defaults: bool = False) -> list[tuple[str, Iterator[bytes]]]:
        """Return the name of each attribute and its value as of now, in encoded parts."""
        state = self.machine.__dict__
        return [
            (name, each.freeze(state[name], with_defaults=with_defaults)) for name, each in self._attributes.items()
        ]

    def comparable_pieces(self) -> Iterator[bytes]:
        """Return the state as the pieces by which replicas are compared.

        Attributes as at the start are left out: an earlier class may lack them. Defaults are filled in: one replica may
        have loaded an object from an earlier class's snapshot, while another has created it from the log.
        """
        head = _Head(self.kind, FORMAT_VERSION, self.machine.clock_ms, self.machine.index, ())
        frozen = self._freeze_attributes(with_defaults=self._compares_with_defaults)
        return _snapshot_pieces(head, [(name, self._unless_begun(name, parts)) for name, parts in frozen])

    def _unless_begun(self, name: str, parts: Iterator[bytes]) -> Iterator[bytes]:
        """Yield `parts`, or nothing if the attribute still has its first value."""
        beginning = self._comparable_initial_parts[name]
        first = list(islice(parts, len(beginning) + 1))
        if first != beginning:
            yield from chain(first, parts)

    def restore(self, pieces: Iterable[bytes]) -> None:
        """Replace the state by the one that `freeze` wrote."""
        for _ in self.restore_in_steps(pieces):
            pass

    def restore_in_steps(self, pieces: Iterable[bytes]) -> Iterator[None]:
        """Replace the state by the one that `freeze` wrote, in bounded steps (`base.restore_in_steps`)."""
        stream = iter(pieces)
        head = _HEAD_DECODER.decode(next(stream, b""))
        if head.kind != self.kind:
            raise WrongIdentity(
                f"a snapshot of {head.kind} can't be restored into {self.kind}: start this node with {head.kind}"
            )
        if head.format_version != FORMAT_VERSION:
            raise IncompatibleVersion(
                f"a state of format {head.format_version}: this release supports {FORMAT_VERSION}"
            )
        if unknown := sorted(set(head.attributes) - set(self._attributes)):
            raise IncompatibleVersion(
                f"a snapshot of {self.kind} holds {', '.join(unknown)}, which this class doesn't have: {_CURE}"
            )
        parts: dict[str, list[bytes]] = {name: [] for name in head.attributes}
        for piece in map(_PIECE_DECODER.decode, stream):
            if piece.attribute not in parts:
                raise ProtocolError(
                    f"a snapshot of {self.kind} has a piece of {piece.attribute!r}, which it doesn't name"
                )
            parts[piece.attribute].append(piece.data)
            yield
        state = yield from self.decode_parts(parts)
        self.machine.__dict__.update(state, clock_ms=head.clock_ms, index=head.index)

    def decode_parts(self, parts: dict[str, list[bytes]]) -> Generator[None, None, dict[str, Any]]:
        """Return the value of each attribute, in steps. An attribute that `parts` lacks gets its initial value."""
        state: dict[str, Any] = {}
        for name, each in self._attributes.items():
            try:
                state[name] = yield from each.decode_parts(parts.get(name, self.initial_parts[name]), self._journal)
            except TypeError as error:
                raise IncompatibleVersion(
                    f"a snapshot of {self.kind} holds a `{name}` that this class can't read ({error}): {_CURE}"
                ) from None
        return state


def _snapshot_pieces(head: _Head, frozen: list[tuple[str, Iterator[bytes]]]) -> Iterator[bytes]:
    """Yield the pieces of a snapshot."""
    yield _ENCODER.encode(head)
    for name, parts in frozen:
        for part in parts:
            yield _ENCODER.encode(_Piece(name, part))


def _build_attribute_handlers(
    machine: StateMachine, codec: type[Codec]
) -> dict[str, "_ValueAttribute | _DictAttribute"]:
    """Return how each attribute is stored, in alphabetical order. Raises InvalidArgument for one that can't be."""
    owner = type(machine).__qualname__
    hints = resolve_type_hints(type(machine), owner)
    found: dict[str, _ValueAttribute | _DictAttribute] = {}
    for name in sorted(machine._aegis_attributes):
        where, hint = f"{owner}.{name}", hints[name]
        try:
            pair = key_and_value(hint)
            found[name] = _DictAttribute(*pair, where, codec) if pair else _ValueAttribute(hint, where, codec)
        except Unsupported as error:
            raise InvalidArgument(f"{where} {error}") from None
    return found


def _make_argument_getter(method: Method) -> Callable[[Any], tuple[Any, ...]]:
    """Return a function that returns the arguments of a call, with ordered sets and without shared defaults."""
    shape = shape_of_call(method.arguments)

    def arguments_of(call: Any) -> tuple[Any, ...]:
        """Return the arguments as the method receives them."""
        if shape.shared_default_ids:
            call = copy_defaults(call, shape.shared_default_ids)
        return msgspec.structs.astuple(in_order(call) if shape.has_text_set else call)

    return arguments_of if shape.shared_default_ids or shape.has_text_set else msgspec.structs.astuple


def _marked_methods(cls: type) -> dict[str, Method]:
    """Return the methods of a class that are marked @command or @query, by name."""
    found: dict[str, Method] = {}
    first_names: dict[tuple[str, str], str] = {}
    for name in dir(cls):
        function = getattr_static(cls, name)
        if callable(function) and hasattr(function, MARK):
            found[name] = method = method_of(function)
            first = first_names.setdefault((method.kind, method.name), name)
            if found[first] is not method:
                raise InvalidArgument(
                    f"{cls.__qualname__}.{first} and {name} are both functions named {method.name}, and a call names "
                    "its function: give each its own __name__, or use functools.wraps in their decorator"
                )
    return found


def instantiate(cls: type[StateMachine]) -> StateMachine:
    """Make an instance of a user's class. Raises InvalidArgument if its `__init__` needs arguments."""
    try:
        signature(cls).bind()
    except TypeError as error:
        raise InvalidArgument(
            f"{cls.__qualname__}: {error}: every replica creates its own instance, so all parameters of __init__ need "
            "defaults"
        ) from None
    return cls()


def machine_for(machine: Any = None) -> Machine:
    """Return the Machine that a node replicates, made of what its user gave.

    None makes a key-value store. A StateMachine (or its class), another CommandMachine, or a DurableCommandMachine is
    wrapped with sessions. A whole Machine is returned as it is. Raises InvalidArgument for anything else.
    """
    if isinstance(machine, type) and issubclass(machine, StateMachine):
        machine = instantiate(machine)
    if machine is None:
        return SessionMachine(KeyValueMachine())
    if isinstance(machine, StateMachine):
        return SessionMachine(UserMachine(machine))
    contract = contract_of(machine)
    if contract is DurableCommandMachine:
        return DurableSessionMachine(machine)
    if contract is CommandMachine:
        return SessionMachine(machine)
    if contract is Machine:
        whole: Machine = machine
        return whole
    raise InvalidArgument(
        f"{machine!r} is not a state machine: derive from StateMachine, or omit it for a key-value store"
    )
