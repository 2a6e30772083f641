"""Tests of log formatting: one line per record, and structured fields in JSON."""

import io
import json
import logging
import sys

import pytest

from aegis_replication._server.observability.logs import JsonFormatter, TextFormatter, split_fields
from aegis_replication._server.observability.writing import printable

HOSTILE = "x\n2026-01-01 00:00:00,000 INFO    aegis.node group=1 node=n1 role=leader: forged\r\x1b[2J\u2028\u202e\ud800"


def record(message: str, *arguments: object, exc_info: object = None) -> logging.LogRecord:
    return logging.LogRecord("aegis.node", logging.INFO, "file.py", 1, message, arguments, exc_info)


@pytest.mark.parametrize("formatter", [TextFormatter(), JsonFormatter()], ids=["text", "json"])
@pytest.mark.parametrize("place", ["node=n1: closed %s", "node=n1 peer=%s: lost", "%s"])
def test_logged_text_cannot_inject_a_second_line(formatter: logging.Formatter, place: str) -> None:
    line = formatter.format(record(place, HOSTILE))

    assert len(line.splitlines()) == 1
    assert line.isprintable()


@pytest.mark.parametrize("formatter", [TextFormatter(), JsonFormatter()], ids=["text", "json"])
def test_traceback_lines_are_prefixed_to_distinguish_them_from_records(formatter: logging.Formatter) -> None:
    try:
        raise ValueError(HOSTILE)
    except ValueError:
        lines = formatter.format(record("node=n1: stopped", exc_info=sys.exc_info())).splitlines()

    assert all(line.startswith("  | ") for line in lines[1:])
    assert "ValueError" in "".join(lines)


def test_json_format_extracts_leading_key_value_pairs_as_fields() -> None:
    message = "group=%d node=%s term=%d role=%s leader=%s: %s"

    said = json.loads(JsonFormatter().format(record(message, 1, "7", 12, "leader", "7", "won election: 2 of 3 votes")))

    assert said.pop("time").endswith("+00:00")
    assert said == {
        "level": "info",
        "logger": "aegis.node",
        "group": 1,
        "node": "7",
        "term": 12,
        "role": "leader",
        "leader": "7",
        "message": "won election: 2 of 3 votes",
    }


@pytest.mark.parametrize(
    "message",
    [
        "an event without fields",
        "closed 10.0.0.1: role=leader: no field",
        "node=n1",
        "node=n1 level=error: takes the place of the line's own",
        "node=n1 node=n2: said twice",
        "node=n1  role=leader: an empty word",
    ],
)
def test_message_without_leading_key_value_pairs_has_no_fields(message: str) -> None:
    assert split_fields(message) == ({}, message)


def test_key_value_pairs_in_the_message_text_do_not_become_fields() -> None:
    fields, text = split_fields("node=n1 port=clients: closed role=leader group=7: nonsense")

    assert fields == {"node": "n1", "port": "clients"}
    assert text == "closed role=leader group=7: nonsense"


def test_printable_escapes_only_control_characters() -> None:
    assert printable("größer: 日本 §5.4") == "größer: 日本 §5.4"
    assert printable("a\tb\nc\x00") == "a\\tb\\nc\\x00"


def test_json_formatter_works_with_a_standard_stream_handler() -> None:
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(JsonFormatter())
    logger = logging.Logger("aegis.test")
    logger.addHandler(handler)

    logger.warning("node=%s: %s", "n1", HOSTILE)

    assert [json.loads(line)["node"] for line in stream.getvalue().splitlines()] == ["n1"]
