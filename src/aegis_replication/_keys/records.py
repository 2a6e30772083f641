"""Changes the top-level fields of a JSON object, and keeps all its other bytes.

Every replica must get the same result. So this module uses no JSON library, whose output and limits depend on its
version. Its behavior, including the cases that it declines, is part of entry format 11.
"""

import re
from typing import Final

from aegis_replication.state_machine.commands import UpdateFields
from aegis_replication.state_machine.limits import incremented

TOKENS_MAX: Final = 10_000
"""The most fields, nested strings and nested brackets in a record. It bounds the time that one update takes."""

_SPACE: Final = rb"[ \t\r\n]*"
_OPEN_STRING: Final = rb'"[^"\\]*(?:\\.[^"\\]*)*'
_START: Final = re.compile(_SPACE + rb"\{")
# A name without escapes, and then a string, a number, a constant, or the first bracket of a nested value.
_FIELD: Final = re.compile(rb'%b"([^"\\]*)"%b:%b(%b"|[-+.\w]+|([\[{]))' % (_SPACE, _SPACE, _SPACE, _OPEN_STRING))
_SEPARATOR: Final = re.compile(rb"%b(?:(,)|\}%b\Z)" % (_SPACE, _SPACE))
# Without the optional quote, each quote within an unterminated string would start another scan to the end.
_NESTED_TOKEN: Final = re.compile(rb'%b"?|([\[{])|([\]}])' % _OPEN_STRING)


def updated(record: bytes, update: UpdateFields) -> bytes | None:
    """Return `record` after `update`, or None if the update must be declined."""
    spans = _value_spans(record)
    edits: dict[tuple[int, int], bytes] = {}
    for name, text in update.assigned:
        if name not in spans:
            return None
        edits[spans[name]] = text
    for name, by in update.added:
        if name not in spans or (total := incremented(record[slice(*spans[name])], by)) is None:
            return None
        edits[spans[name]] = b"%d" % total
    parts: list[bytes] = []
    position = 0
    for (start, end), text in sorted(edits.items()):
        parts += record[position:start], text
        position = end
    result = b"".join((*parts, record[position:]))
    return result if len(result) <= update.bytes_max else None


def _value_spans(record: bytes) -> dict[bytes, tuple[int, int]]:
    """Return the start and end of each field's value; nothing unless `record` is an object within the limits."""
    spans: dict[bytes, tuple[int, int]] = {}
    before, tokens = _START.match(record), 0
    while before and (field := _FIELD.match(record, before.end())):
        (start, end), depth = field.span(2), 1 if field[3] else 0
        tokens += 1
        while depth and tokens <= TOKENS_MAX and (token := _NESTED_TOKEN.search(record, end)):
            depth += bool(token[1]) - bool(token[2])
            end, tokens = token.end(), tokens + 1
        if depth or tokens > TOKENS_MAX:
            break
        spans[field[1]] = start, end  # of equal names, readers also take the last
        if (before := _SEPARATOR.match(record, end)) and not before[1]:
            return spans
    return {}
