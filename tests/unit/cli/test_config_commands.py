"""Tests of `aegis config init`, `check` and `show`."""

import pytest

from aegis_replication.cli import exit_codes


def test_config_init_writes_a_valid_file_with_only_defaults(aegis, tmp_path):
    file = tmp_path / "aegis.toml"

    assert aegis("config", "init", str(file)).code == exit_codes.OK
    assert aegis("config", "check", str(file)).code == exit_codes.OK
    rows = aegis("config", "show", str(file), "--origin", "-o", "jsonl").out.splitlines()
    assert len(rows) > 10
    assert all('"origin":"default"' in row for row in rows)


def test_config_init_file_stays_valid_when_uncommented(aegis, tmp_path):
    lines = aegis("config", "init").out.splitlines()
    file = tmp_path / "aegis.toml"
    file.write_text("\n".join(line.removeprefix("# ") if " = " in line else line for line in lines))

    assert aegis("config", "check", str(file)).code == exit_codes.OK, file.read_text()


def test_config_init_never_overwrites_a_file(aegis, tmp_path):
    file = tmp_path / "aegis.toml"
    file.write_text("mine")

    ran = aegis("config", "init", str(file))

    assert ran.code == exit_codes.USAGE
    assert "not overwritten" in ran.err
    assert file.read_text() == "mine"


def test_config_show_reports_the_origin_of_each_value(aegis, tmp_path, monkeypatch):
    file = tmp_path / "aegis.toml"
    file.write_text('[raft]\nheartbeat_interval = 20\nelection_timeout_min = 100\n[cluster]\nname = "blue"\n')
    monkeypatch.setenv("AEGIS_RAFT__HEARTBEAT_INTERVAL", "30")

    shown = aegis("config", "show", str(file), "--origin", "-o", "json").json

    assert shown["raft"]["heartbeat_interval"]["value"] == 30
    assert shown["raft"]["heartbeat_interval"]["origin"] == "environment AEGIS_RAFT__HEARTBEAT_INTERVAL"
    assert shown["raft"]["election_timeout_min"]["origin"] == f"file {file}"
    assert shown["cluster"]["name"]["value"] == "blue"
    assert shown["node"]["loop"]["origin"] == "default"


@pytest.mark.long
def test_show_takes_the_file_from_the_environment(aegis, tmp_path, monkeypatch):
    file = tmp_path / "aegis.toml"
    file.write_text('[cluster]\nname = "blue"\n')
    monkeypatch.setenv("AEGIS_CONFIG", str(file))

    assert aegis("config", "show", "-o", "json").json["cluster"]["name"] == "blue"
    assert "blue" in aegis("config", "show").out


def test_unknown_key_error_names_the_file_and_suggests_a_key(aegis, tmp_path):
    file = tmp_path / "aegis.toml"
    file.write_text("[raft]\nheartbeat = 20\n")

    ran = aegis("config", "check", str(file))

    assert ran.code == exit_codes.USAGE
    assert str(file) in ran.err
    assert "raft.heartbeat_interval" in ran.err


def test_config_show_derives_peer_listen_from_the_peer_list(aegis, tmp_path):
    file = tmp_path / "aegis.toml"
    file.write_text('[cluster]\nnode_id = "n2"\npeers = [{id = "n2", address = "127.0.0.1:7491"}]\n')

    shown = aegis("config", "show", str(file), "--origin", "-o", "json").json

    assert shown["node"]["peer_listen"] == {"value": "127.0.0.1:7491", "unit": "", "origin": "cluster.peers"}
