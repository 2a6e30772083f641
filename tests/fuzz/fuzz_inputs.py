"""Generated inputs for decoders: valid samples made from types, and seeded mutations of them."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from random import Random
from typing import Any

import msgspec
from msgspec import inspect

encode = msgspec.msgpack.encode

_NUMBERS = (0, 1, 2, 3, -1, 255, 2**31, 2**32, 2**63 - 1, 2**64 - 1, -(2**63), 1.5, float("nan"), float("inf"))
_VALUES = (
    *map(encode, (*_NUMBERS, None, True, "", "n1", "x" * 300, b"", bytes(16), [], [[]], [0] * 20, {}, {"a": 1})),
    *(bytes([tag]) + size for tag in b"\xc6\xdb\xdd\xdf" for size in (b"\xff" * 4, b"\x04\0\0\0")),  # lengths that lie
    b"\xa2\xff\xfe",  # no UTF-8
    b"\x81\x80\x00",  # a map as a key
    b"\xd4\x01\x00",  # an extension
    b"\xc7\x0c\xff" + bytes(4) + b"\x7f" * 8,  # a time beyond the calendar
)
_TEXTS = (*(bytes([each]) for each in b"\0\n \"'\\[]{}=:,.-%"), b"9" * 30, b"1e999", b"nan", "²٣ß".encode())
_SNIPPETS = (*_VALUES, *_TEXTS, bytes(4), b"\xff" * 4, b"\xff" * 8, b"\xff\xff\xff\x7f")
_DEEP = (b"\x91" * 3000, b"\x81\xa1a" * 3000, b"[" * 3000, b"9" * 5000)
_PLAIN = {inspect.BoolType: True, inspect.FloatType: 1.0, inspect.StrType: "n1", inspect.NoneType: None}


def samples_of(kind: Any) -> list[bytes]:
    """Return valid msgpack samples of the type `kind` that cover every member of every union in it."""
    return [encode(value) for value in _values_of(inspect.type_info(kind))]


def _values_of(kind: Any) -> list[Any]:
    """Return plain values of a type that `msgspec.inspect` describes."""
    match kind:
        case inspect.UnionType():
            return [value for member in kind.types for value in _values_of(member)]
        case inspect.LiteralType():
            return [*kind.values]
        case inspect.BytesType():
            return [b"k" * (kind.min_length or 16)]
        case inspect.CollectionType():
            return [_values_of(kind.item_type)]
        case inspect.DictType():
            return [dict([row]) for row in _rows([kind.key_type, kind.value_type])]
        case inspect.TupleType():
            return _rows(kind.item_types)
        case inspect.StructType() | inspect.NamedTupleType():
            rows = _rows([field.type for field in kind.fields])
            tag = {} if getattr(kind, "tag", None) is None else {kind.tag_field: kind.tag}
            if getattr(kind, "array_like", True):
                return [[*tag.values(), *row] for row in rows]
            return [tag | {field.encode_name: value for field, value in zip(kind.fields, row)} for row in rows]
    return [_PLAIN.get(type(kind), 1)]


def _rows(kinds: Sequence[Any]) -> list[list[Any]]:
    """Return rows with one value of each of `kinds`, enough for every value to appear."""
    columns = [_values_of(kind) for kind in kinds]
    return [[each[row % len(each)] for each in columns] for row in range(max(map(len, columns), default=1))]


def _value_spans(sample: bytes) -> list[tuple[int, int]]:
    """Return the spans of `sample` that may hold a msgpack value, and the position for appending one."""
    spans = [(len(sample), len(sample))]
    for start in range(len(sample)):
        try:
            msgspec.msgpack.decode(sample[start:], type=msgspec.Raw)
            spans.append((start, len(sample)))
        except msgspec.DecodeError as error:
            with suppress(ValueError):
                spans.append((start, start + int(str(error).partition("trailing characters (byte ")[2][:-1])))
    return spans


def generate(samples: Sequence[bytes], seed: str) -> Iterator[bytes]:
    """Yield inputs endlessly. Half of them are samples with one value replaced, which mostly stay well-formed."""
    random = Random(seed)
    draw, known = random.getrandbits, [(sample, _value_spans(sample)) for sample in samples]
    while True:
        data, spans = known[draw(16) % len(known)]
        if draw(1):
            start, end = spans[draw(16) % len(spans)]
            yield data[:start] + (_VALUES[draw(16) % len(_VALUES)] if draw(8) else _DEEP[draw(2)]) + data[end:]
            continue
        for _ in range(draw(2) or 1):
            at, how = draw(16) % (len(data) + 1), draw(4)
            if how < 5:
                data = data[:at] + draw(8).to_bytes() + data[at + 1 :]
            elif how < 11:
                snippet = _SNIPPETS[draw(16) % len(_SNIPPETS)]
                data = data[:at] + snippet + data[at + len(snippet) * (how & 1) :]
            elif how < 13:
                data = data[:at] + data[at + 1 + draw(3) :]
            elif how == 13:
                other = samples[draw(16) % len(samples)]
                data = data[:at] + other[draw(16) % (len(other) + 1) :]
            else:
                data = data[:at] if how == 14 else random.randbytes(draw(6))
        yield data
