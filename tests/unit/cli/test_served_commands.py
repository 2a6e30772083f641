"""Tests of commands and their output against a running node."""

import io
import json
import sys
from unittest.mock import patch

import pytest

from aegis_replication.cli import exit_codes

CONTROLS = "\x1b\x7f\x9b\u202e\r\U000e0001"
TEXT = f"é{CONTROLS}\n\tz"


class Terminal(io.BytesIO):
    def isatty(self):
        return True


def on_terminal(aegis, *words) -> str:
    with patch.object(sys, "stdout", io.TextIOWrapper(Terminal(), "utf-8")) as stdout:
        ran = aegis(*words)
    assert ran.code == exit_codes.OK, ran.err
    return stdout.buffer.getvalue().decode()


def test_control_characters_are_escaped_for_terminals_but_not_pipes(aegis, served):
    served.put("k", TEXT)
    served.crdt("tags", "ORSet").add(TEXT)

    shown = {
        command: on_terminal(aegis, *command.split(" "))
        for command in ("kv get k", "kv get k -o json", "kv list -o jsonl", "export", "crdt get tags")
    }

    assert set("".join(shown.values())).isdisjoint(CONTROLS)
    assert shown["kv get k"] == "é\\x1b\\x7f\\x9b\\u202e\\r\\U000e0001\n\tz\n"
    assert json.loads(shown["export"])["value"] == json.loads(shown["kv get k -o json"])["value"] == TEXT
    assert aegis("kv", "get", "k").out == TEXT + "\n"
    assert "\x9b" in aegis("export").out


@pytest.mark.parametrize("served", [None, 2], indirect=True)
def test_del_removes_a_prefix_but_never_the_empty_one(aegis, served):
    for key in ("a/1", "a/2", "a/3", "ab"):
        served.put(key, "v")

    ran = aegis("kv", "del", "--prefix", "a/", "-o", "json")

    assert ran.json == {"prefix": "a/", "removed_keys": 3}
    assert aegis("kv", "del", "--prefix", "a/").code == exit_codes.NOT_FOUND
    assert aegis("kv", "del", "--prefix", "").code == exit_codes.USAGE
    assert aegis("kv", "del", "ab", "--prefix", "a").code == exit_codes.USAGE
    assert served.count() == 1


def test_version_option_after_a_command_is_a_usage_error(aegis, served):
    for command in ("kv cas k new", "kv del k", "export", "lock job true"):
        ran = aegis(*command.split(), "--version", "3")

        assert (ran.code, ran.out) == (exit_codes.USAGE, ""), command


def test_incr_reports_a_key_that_is_not_text(aegis, served):
    assert aegis("kv", "incr", "\udcff", "-o", "json").json == {"key_base64": "/w==", "value": 1}


def test_user_add_labels_the_token_id(aegis, served):
    assert "(token id " in aegis("auth", "user", "add", "root", "--role", "admin").err
