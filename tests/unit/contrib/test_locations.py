"""Tests of `client_for`."""

import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from aegis_replication import sync
from aegis_replication.config import RaftOptions
from aegis_replication.contrib import client_for

TOKEN = "t" * 32


@pytest.fixture
def calls(monkeypatch):
    """Record the arguments of `open` and `connect`."""
    made = []

    def record(function, *args, **kwargs):
        made.append((function.__name__, *args, {key: value for key, value in kwargs.items() if value}))
        kwargs.pop("tls", None)  # whose files don't exist
        return function(*args, **kwargs)

    monkeypatch.setattr(sync, "open", partial(record, sync.open))
    monkeypatch.setattr(sync, "connect", partial(record, sync.connect))
    return made


@pytest.mark.parametrize(
    ("location", "call"),
    [
        ("data", ("open", "data", {"shared": True})),
        ("/srv/b%20c?timeout=2&site=shop", ("open", "/srv/b%20c", {"shared": True, "timeout": 2})),
        ("aegis:///srv/a%3Fb=c", ("open", "/srv/a?b=c", {"shared": True})),
        ("data?shards=auto&pre_vote=true", ("open", "data", {"shared": True, "shards": "auto", "pre_vote": True})),
        ("memory://?value_bytes=2000000", ("open", {"value_bytes": 2_000_000})),
        ("aegis:///srv/my%20shop?timeout=2.5", ("open", "/srv/my shop", {"shared": True, "timeout": 2.5})),
        ("aegis://n1:7480,[::1]:7480?cluster=shop", ("connect", "aegis://n1:7480,[::1]:7480", {"cluster": "shop"})),
        ("aegis://n1?insecure=False", ("connect", "aegis://n1", {})),
        ("memory://", ("open", {})),
    ],
)
def test_location_chooses_the_call_and_its_arguments(calls, location, call):
    client_for(location)

    assert calls == [call]


def test_cluster_url_names_the_files_of_tls_and_token(calls, tmp_path):
    (tmp_path / "token").write_text(f"\ufeff{TOKEN}\r\n", encoding="utf-8")

    client_for(f"aegis://127.0.0.1?tls_cert=certs/shop.crt&tls_ca=ca.crt&token_file={tmp_path}/token")

    assert calls == [("connect", "aegis://127.0.0.1", {"token": TOKEN, "tls": sync.Tls("certs/shop.crt", ca="ca.crt")})]


def test_threads_get_one_client_for_a_location(tmp_path):
    barrier = threading.Barrier(8)

    def get(location):
        barrier.wait()
        return client_for(location)

    with ThreadPoolExecutor(8) as pool:
        clients = list(pool.map(get, [tmp_path, str(tmp_path)] * 4))

    assert all(each is clients[0] for each in clients)
    assert client_for(tmp_path, token=TOKEN) is not clients[0]


@pytest.mark.parametrize(
    ("location", "message"),
    [
        (None, "give a directory"),
        ("", "give a directory"),
        ("n1:7480,n2:7480", "neither a URL nor a plain path"),
        ("redis://localhost", "redis:// is not supported"),
        ("aegis://", "names 0 nodes"),
        ("aegis://ada:secret@n1", "must not contain a user or token"),
        ("aegis://n1?token=secret", "unknown parameter 'token': use one of .*token_file"),
        ("aegis://n1?token_file=secret", "token_file can't be read"),
        ("aegis://n1?timeout=secret", "timeout is invalid"),
        ("?timeout=2", "give a directory"),
        ("data?timeout=", "timeout is invalid"),
        ("data?patience=secret", "unknown parameter 'patience'"),
        ("/srv/what?a=b/data", "%3F"),
        ("data?site=", "site is invalid"),
        ("aegis://n1?site=secret/b", "site is invalid"),
        ("aegis://n1?value_bytes=2000000", "unknown parameter 'value_bytes'"),
        ("aegis:///srv/shop?tls_ca=ca.crt", "unknown parameter 'tls_ca'"),
    ],
)
def test_invalid_location_is_refused_without_quoting_a_token(location, message):
    with pytest.raises(sync.ConfigError, match=message) as raised:
        client_for(location)

    assert "secret" not in str(raised.value)


def test_invalid_token_is_refused(tmp_path):
    with pytest.raises(sync.ConfigError, match="not a token"):
        client_for(tmp_path, token="short")


def test_directory_takes_each_setting_of_a_shared_open(tmp_path):
    unshared = "config peers listen advertise peer_listen peer_advertise http transport tls insecure join joins"
    no_settings = "path shared state_machine machines own_thread token raft"
    names = {*inspect.signature(sync.open).parameters, *RaftOptions.__annotations__}

    with pytest.raises(sync.ConfigError) as raised:
        client_for(f"{tmp_path}?unknown=1")

    accepted = str(raised.value).partition("use one of ")[2].partition(".")[0].split(", ")
    assert names - {*accepted} == {*unshared.split(), *no_settings.split()}


@pytest.mark.posix("no file's name can have a question mark")
def test_existing_directory_whose_path_looks_like_parameters_is_refused(tmp_path):
    (directory := tmp_path / "data?timeout=2").mkdir()

    with pytest.raises(sync.ConfigError, match=r"existing directory.*%3F"):
        client_for(directory)


@pytest.mark.posix("no file's name can have a question mark")
@pytest.mark.parametrize("path", ["what next?/data", "why?", "?", "?a/data", "a?b", "a??/b?", "what?/year=2026"])
@pytest.mark.parametrize(("query", "arguments"), [("", {}), ("?timeout=2", {"timeout": 2})])
def test_new_path_keeps_a_question_mark_that_no_parameter_follows(calls, path, query, arguments):
    client_for(path + query)

    assert calls == [("open", path, {"shared": True, **arguments})]


def test_existing_directory_opens_with_an_empty_list_of_parameters(tmp_path):
    assert client_for(f"{tmp_path}?") is client_for(tmp_path)


@pytest.mark.posix("no file's name can have a question mark")
def test_existing_directory_with_a_question_mark_and_no_parameters_opens(calls, tmp_path):
    (directory := tmp_path / "what?" / "data").mkdir(parents=True)

    client_for(directory)

    assert calls == [("open", str(directory), {"shared": True})]


def test_database_in_memory_is_the_same_with_a_token_or_a_site():
    assert client_for("memory://", token=TOKEN) is client_for("memory://?site=shop") is client_for("memory://")
