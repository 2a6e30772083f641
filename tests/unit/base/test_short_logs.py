"""A logged exception of many megabytes is cut, in every format."""

import logging

import pytest

from aegis_replication._base.short_logs import short_logger
from aegis_replication._server.observability.logs import JsonFormatter, TextFormatter


@pytest.mark.parametrize("formatter", [logging.Formatter, TextFormatter, JsonFormatter])
def test_long_message_cause_and_notes_are_cut(formatter, caplog):
    error = ValueError(f"start {'x' * 500_000} end")
    error.__cause__ = KeyError("y" * 500_000)
    error.add_note(f"{'z' * 1000}\n" * 500 + "last note")

    short_logger("aegis.test").error("failed: %s", error, exc_info=error)

    text = formatter().format(*caplog.records)
    assert len(text) < 120_000
    assert all(each in text for each in ("KeyError", "ValueError: start", "characters left out", " end", "last note"))
