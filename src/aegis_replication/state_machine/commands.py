"""Commands and queries of the key-value machine, their results, and all of them as bytes.

A command or query is a msgpack array whose first element is its tag. Results have no tag, since the caller knows what
it asked. Tags are part of the format for ever: never reuse one.
"""

from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias

import msgspec

from aegis_replication.arguments import plain_value, real_number, whole_number
from aegis_replication.errors import InvalidArgument
from aegis_replication.ids import SessionId

SESSION_BYTES = 16

NO_SESSION: SessionId = b""
"""In place of a session in a command that is applied each time it comes."""


class _Message(msgspec.Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True):
    """An array that begins with a tag. Unknown elements are an error, so that no newer form is half understood."""


# --- commands -------------------------------------------------------------------------------------------------------


class Put(_Message, frozen=True, tag=1):
    """Set `key` to `value`. Result: the key's new version."""

    key: bytes
    value: bytes


class Delete(_Message, frozen=True, tag=2):
    """Remove `key`. Result: the version it had, 0 if there was none."""

    key: bytes


class Take(_Message, frozen=True, tag=3):
    """Remove `key`. Result: the Item that was there, or None."""

    key: bytes


class CompareAndSet(_Message, frozen=True, tag=4):
    """Set `key` to `value` (None: remove it) if it holds `expect` and has version `expect_version` (0: it is absent).

    At least one of these two must be given. One that is None isn't compared. Result: Swap.
    """

    key: bytes
    value: bytes | None
    expect: bytes | None = None
    expect_version: int | None = None


class Increment(_Message, frozen=True, tag=5):
    """Add `by` to the decimal integer in `key` (0 if it is absent). Result: the sum, a signed 64-bit number.

    If the key holds anything else, or the sum has more than 64 bits, the answer is NOT_AN_INTEGER and nothing changes.
    """

    key: bytes
    by: int = 1


class DeleteRange(_Message, frozen=True, tag=6):
    """Remove the keys of [start, end) (end None: to the last), the first `limit` of them (0: all). Result: how many."""

    start: bytes
    end: bytes | None = None
    limit: int = 0


class Condition(_Message, frozen=True):
    """What `key` must hold for a batch to be carried out. `expect` and `expect_version` are those of CompareAndSet."""

    key: bytes
    expect: bytes | None = None
    expect_version: int | None = None


Operation: TypeAlias = Put | Delete | Take | CompareAndSet | Increment | DeleteRange


class Batch(_Message, frozen=True, tag=7):
    """Carry out all operations in this order, or none. All keys written get the same version. Result: BatchResult.

    None is carried out if a condition doesn't hold, or if a CompareAndSet or an Increment among them fails. After a
    failed Increment the answer is NOT_AN_INTEGER.
    """

    operations: tuple[Operation, ...]
    conditions: tuple[Condition, ...] = ()


Command: TypeAlias = Operation | Batch

# --- queries --------------------------------------------------------------------------------------------------------


class Get(_Message, frozen=True, tag=33):
    """Read one key. Result: Item, or None."""

    key: bytes


class GetMany(_Message, frozen=True, tag=34):
    """Read several keys. Result: an Item or None for each, in order.

    The result ends early at REPLY_BYTES_MAX. Ask again for the rest.
    """

    keys: tuple[bytes, ...]


class Range(_Message, frozen=True, tag=35):
    """Read the keys and values of [start, end) (end None: to the last key).

    Result: Page, which ends after `limit` lines or at REPLY_BYTES_MAX.
    """

    start: bytes = b""
    end: bytes | None = None
    limit: int = 1_000


class Keys(_Message, frozen=True, tag=36):
    """Read the keys alone of [start, end). Result: KeyPage, which ends like a Range's Page."""

    start: bytes = b""
    end: bytes | None = None
    limit: int = 1_000


class Count(_Message, frozen=True, tag=37):
    """Count the keys of [start, end). Result: int."""

    start: bytes = b""
    end: bytes | None = None


class Stats(_Message, frozen=True, tag=38):
    """Ask how large the state is. Result: MachineStats."""


Query: TypeAlias = Get | GetMany | Range | Keys | Count | Stats

KEYS_PER_REPLY_MAX = 10_000
"""The highest `limit` of a query, and the most keys of a GetMany."""

REPLY_BYTES_MAX = 1024 * 1024
"""A reply with several values ends after the value that passes this size."""

OPERATIONS_PER_BATCH_MAX = 10_000

# --- results --------------------------------------------------------------------------------------------------------


class _Result(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An array without a tag. A later version may add elements at its end."""


class Item(_Result, frozen=True):
    """A value and the version of the write that put it there."""

    value: bytes
    version: int


class KeyValue(_Result, frozen=True):
    """One line of a range."""

    key: bytes
    value: bytes
    version: int


class Page(_Result, frozen=True):
    """A part of a range. `cursor` is the `start` of the next part; None after the last one."""

    items: tuple[KeyValue, ...]
    cursor: bytes | None


class KeyPage(_Result, frozen=True):
    """A part of a range's keys. `cursor` is the `start` of the next part; None after the last one."""

    keys: tuple[bytes, ...]
    cursor: bytes | None


class Swap(_Result, frozen=True):
    """Whether the comparison held, and the key's version now (0: it is absent)."""

    succeeded: bool
    version: int

    def __bool__(self) -> bool:
        return self.succeeded


class BatchResult(_Result, frozen=True):
    """The `results` of all operations; or none, and the position of the condition or operation that `failed`.

    Positions count from 0, conditions first.
    """

    succeeded: bool
    results: tuple[Any, ...] = ()
    failed: int | None = None

    def __bool__(self) -> bool:
        return self.succeeded


class MachineStats(_Result, frozen=True):
    """How many keys there are, and the machine's revision: how many commands have written something so far."""

    keys: int
    revision: int


_RESULTS: dict[type, Any] = {
    Put: int,
    Delete: int,
    Take: Item | None,
    CompareAndSet: Swap,
    Increment: int,
    DeleteRange: int,
    Batch: BatchResult,
    Get: Item | None,
    GetMany: tuple[Item | None, ...],
    Range: Page,
    Keys: KeyPage,
    Count: int,
    Stats: MachineStats,
}
_RESULT_DECODERS = {asked: msgspec.msgpack.Decoder(result) for asked, result in _RESULTS.items()}

# --- bytes ----------------------------------------------------------------------------------------------------------


def _as_plain(value: Any) -> Any:
    """Return a number, text or bytes of another library, such as numpy, as Python's own. Raises TypeError otherwise."""
    whole = whole_number(value)
    number = real_number(value) if whole is None else whole
    if number is not None:
        return number
    if (plain := plain_value(value)) is value:
        raise TypeError(f"a value of type {type(value).__name__} can't be sent")
    return plain


_ENCODER = msgspec.msgpack.Encoder(enc_hook=_as_plain)
_encode = _ENCODER.encode
_ARRAY_OF_MANY = b"\xdd"  # msgpack's array32


def encode_command(session: SessionId, sequence: int, floor: int, command: Any) -> bytes:
    """Return a command as a client sends it. `floor` is the lowest sequence whose answer the client still waits for."""
    return _encode((session, sequence, floor, command))


def encode_open(session: SessionId) -> bytes:
    """Return the command that opens a session unless it is open. Result: the window (see SessionMachine)."""
    return _encode((session, 0, 0, None))


def encode_query(query: Any) -> bytes:
    """Return a query as a client sends it."""
    return _encode(query)


def decode_result(asked: type, body: bytes) -> Any:
    """Return the result of a key-value command or query of type `asked`, from the body of an OK reply."""
    return _RESULT_DECODERS[asked].decode(body)


def join_commands(commands: Sequence[bytes]) -> bytes:
    """Return the payload of one entry: an array of the commands' bytes as they came."""
    return b"".join((_ARRAY_OF_MANY, len(commands).to_bytes(4, "big"), *commands))


def keys_of(command: Command) -> Sequence[bytes]:
    """Return the single keys that a command reads or writes. Ranges are left out."""
    if isinstance(command, Batch):
        written = [key for operation in command.operations for key in keys_of(operation)]
        return [condition.key for condition in command.conditions] + written
    return () if isinstance(command, DeleteRange) else (command.key,)


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the first key behind all that begin with `prefix`: the `end` of their range; None if there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else None


def encoded_text(text: str) -> bytes:
    """Return `text` as UTF-8. Raises InvalidArgument for half a surrogate pair, which UTF-8 can't hold."""
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise InvalidArgument(f"{text!r} is no text that UTF-8 could hold ({error.reason}): give bytes") from None


def text_key(key: bytes | str) -> bytes:
    """Return `key` as the machine stores it, text as UTF-8. Raises InvalidArgument if it is neither text nor bytes."""
    if isinstance(key, str):
        return encoded_text(key)
    if isinstance(key, bytes):
        return bytes(key)  # of a class of its own, such as numpy's, it couldn't be sent
    raise InvalidArgument(f"key {key!r} is a {type(key).__name__}: give bytes or text")


def batch(operations: Iterable[Operation], conditions: Iterable[Condition] = ()) -> Batch:
    """Return a Batch of any iterables."""
    return Batch(tuple(operations), tuple(conditions))
