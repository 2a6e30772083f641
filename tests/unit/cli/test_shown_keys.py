"""Tests of the notation for typed keys on the command line."""

from datetime import UTC, datetime
from uuid import UUID

import pytest

from aegis_replication.cli.output import shown
from aegis_replication.cli.typed_keys import parse_key, shown_key
from aegis_replication.errors import InvalidArgument
from aegis_replication.partition.encoding import encode

ID = UUID("30414243-3040-4142-8000-000000000001")  # begins with printable bytes, among them two tags


@pytest.mark.parametrize(
    ("key", "text"),
    [
        (("York", -17), "('York', -17)"),
        (("\x1b[2J",), "('\\x1b[2J',)"),
        (("it's, (1)", '"\\', ID), f"""("it's, (1)", '"\\\\', {ID})"""),
        (0, "(0)"),
        (ID, f"({ID})"),
        (datetime(2026, 1, 1, tzinfo=UTC), "(2026-01-01T00:00:00+00:00)"),
    ],
)
def test_a_typed_key_is_shown_and_parsed_as_its_values(key, text):
    assert shown_key("städte/2020/".encode() + encode(key)) == f"städte/2020/{text}"
    assert parse_key(f"a(1)/{text}", True) == b"a(1)/" + encode(key)
    assert parse_key(f"a/{text}", False) == f"a/{text}".encode()


@pytest.mark.parametrize("text", ["a/()", "a/(York)", "a/('York', 9", "a/(1 2)", "a/('\\x')", "a/(2026-01-01T00:00)"])
def test_a_malformed_typed_key_is_refused(text):
    with pytest.raises(InvalidArgument, match="--typed: can't read"):
        parse_key(text, True)


@pytest.mark.parametrize("key", [b"", b"a/0123456789abcdefg", b"a/\xff\xfe", b"a\nb", b"a/\x05\x02cut"])
def test_any_other_key_is_shown_as_text(key):
    assert shown_key(key) == shown(key)
