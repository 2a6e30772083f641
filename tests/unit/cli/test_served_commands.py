"""Tests of commands and their output against a running node."""

import io
import json
import sys
from unittest.mock import AsyncMock, Mock, patch

import pytest

from aegis_replication import Client
from aegis_replication.cli import crdt, exit_codes
from aegis_replication.errors import OutcomeUnknown, WrongObjectType
from tests.support import variants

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


@pytest.mark.long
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


@pytest.mark.long
def test_version_option_after_a_command_is_a_usage_error(aegis, served):
    for command in ("kv cas k new", "kv del k", "export", "lock job true"):
        ran = aegis(*command.split(), "--version", "3")

        assert (ran.code, ran.out) == (exit_codes.USAGE, ""), command
    assert aegis("kv", "del", "k", "--version").code == exit_codes.USAGE
    assert aegis("kv", "get", "--", "--version").code == exit_codes.NOT_FOUND


@pytest.mark.long
def test_incr_reports_a_key_that_is_not_text(aegis, served):
    assert aegis("kv", "incr", "\udcff", "-o", "json").json == {"key_base64": "/w==", "value": 1}


def test_role_on_all_keys_is_granted_only_by_omitting_the_prefix(aegis, served, tmp_path):
    (token := tmp_path / "root.token").touch(0o600)
    token.write_text(served.add_user("root", "admin"))
    served.add_user("shop")

    def auth(*words):
        return aegis("auth", *words, "--token-file", str(token))

    for words in (("user", "add", "till", "--role", "read"), ("role", "grant", "shop", "read")):
        refused = auth(*words, "--prefix", "")
        assert "prefix is empty" in refused.err
        assert refused.code == exit_codes.USAGE
    assert [(user.name, len(user.roles)) for user in served.users()] == [("root", 1), ("shop", 0)]
    for revocation in ((), ("--prefix", "")):
        assert auth("role", "grant", "shop", "read").code == exit_codes.OK
        assert [role.prefix for role in served.users()[1].roles] == [b""]
        assert auth("role", "revoke", "shop", "read", *revocation).code == exit_codes.OK
        assert not served.users()[1].roles


def test_user_add_labels_the_token_id(aegis, served):
    assert "(token id " in aegis("auth", "user", "add", "root", "--role", "admin").err


@pytest.mark.long
def test_null_in_place_of_a_number_gets_a_warning(aegis, served):
    assert aegis("kv", "put", "null", "null", "--ttl", "60") == (exit_codes.OK, "", "")
    assert "--ttl is null" in aegis("kv", "put", "k", "v", "--ttl", "null").err
    assert "REVISION is null" in aegis("history", "compact", "null").err
    assert "--ttl is None" in aegis("kv", "put", "k", "v", "--ttl", "None").err


def test_fraction_with_an_exponent_is_not_rounded(aegis, served):
    assert "1e-05 is not a whole number" in aegis("kv", "incr", "k", "--by", "1e-05").err
    assert aegis("kv", "incr", "k", "--by", "20e-1").out == "2\n"


def test_backup_names_the_option_of_a_bad_time_limit(aegis, served, tmp_path):
    assert "--within 0 is not" in aegis("backup", str(tmp_path / "backup"), "--within", "0").err
    assert "--within -1 is not" in aegis("snapshot", "take", "--within=-1").err


def test_json_array_stands_for_a_tuple_in_a_set(aegis, served):
    served.crdt("s", "ORSet").add((1, ("a", 2)))

    aegis("crdt", "add", "s", "[3, 4]", "--json")
    aegis("crdt", "remove", "s", '[1, ["a", 2]]', "--json")

    assert served.crdt("s", "ORSet").value() == {(3, 4)}
    assert aegis("crdt", "add", "s", "[" * 600 + "]" * 600, "--json").code == exit_codes.USAGE


@pytest.mark.parametrize(
    ("error", "learned", "kind"),
    [(WrongObjectType("v"), [("v", "GCounter")], "GCounter"), (OutcomeUnknown("read", "n3 is down"), [], "PNCounter")],
)
async def test_update_at_a_lagging_node_asks_the_others_for_the_type(error, learned, kind):
    read = AsyncMock(side_effect=error)
    db = Mock(crdts=AsyncMock(side_effect=lambda *_, **__: learned if read.called else []))
    db.crdt.return_value.value = read

    assert await crdt._resolve_type(db, "v", crdt.ObjectOptions(consistency="all"), "PNCounter") == kind


@variants.quick("flags1")
@pytest.mark.parametrize("flags", [(), ("--dry-run",)])
def test_import_refuses_an_expiry_beyond_the_longest_ttl(aegis, served, tmp_path, flags):
    (file := tmp_path / "far.csv").write_text("key,value,expires_ms\nk,v,99999999999999\n")

    ran = aegis("import", str(file), *flags)

    assert ran.code == exit_codes.ERROR
    assert "expires_ms" in ran.err


def test_node_remove_fails_if_no_majority_confirms_that_the_node_is_absent(aegis, served):
    with patch.object(Client, "remove_node", side_effect=OutcomeUnknown("remove n9", "no majority")):
        unconfirmed = aegis("node", "remove", "n9")
    confirmed = aegis("node", "remove", "n9")

    assert unconfirmed.code != confirmed.code == exit_codes.OK
