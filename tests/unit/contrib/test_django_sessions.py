"""Tests of the session engine for Django. `make test-frameworks` runs Django's own tests of sessions."""

from datetime import timedelta

import pytest
from django.contrib.sessions.backends.base import CreateError, UpdateError
from django.test import override_settings
from django.utils import timezone

from aegis_replication import sync
from aegis_replication._client.sharing.client import READS_PER_CHECK
from aegis_replication.contrib.django import client
from aegis_replication.contrib.django.sessions import SessionStore
from tests.support.free_ports import NOBODY

pytestmark = pytest.mark.usefixtures("django_project")


def saved(**data):
    session = SessionStore()
    session.update(data)
    session.save()
    return session


def test_session_is_signed_json_under_a_key_that_hides_its_own_and_expires():
    session = saved(user="ada", _session_expiry=600)

    (found,) = client().list(prefix="sessions/").items
    assert session.decode(found.value.decode())["user"] == "ada"
    assert session.session_key.encode() not in found.key
    assert 0 < client().ttl(found.key) <= 600


async def test_async_methods_load_and_save():
    session = SessionStore()
    await session.aset("user", "ada")
    await session.asave()

    assert await SessionStore(session.session_key).aget("user") == "ada"


def test_later_save_replaces_a_concurrent_one():
    first = saved(page=1)
    second = SessionStore(first.session_key)
    second["page"], first["page"] = 2, 3

    second.save()
    first.save()

    assert SessionStore(first.session_key)["page"] == 3


def test_save_does_not_undo_a_logout_or_take_a_used_key():
    session = saved(user="ada")
    with pytest.raises(CreateError):
        SessionStore(session.session_key).save(must_create=True)

    SessionStore(session.session_key).flush()

    with pytest.raises(UpdateError):
        session.save()


def test_session_that_has_expired_is_deleted_by_its_save():
    session = saved(user="ada")

    session.set_expiry(-1)
    session.save()

    assert not session.exists(session.session_key)


def test_unknown_cookie_of_any_length_gives_an_empty_session():
    session = SessionStore("{\ud800}" * 100_000)

    assert (session.load(), session.session_key) == ({}, None)


def test_outage_raises_instead_of_logging_out():
    with override_settings(AEGIS_TEST_LOCATION=f"aegis://{NOBODY}?timeout=0.05"), pytest.raises(sync.Unavailable):
        SessionStore("a" * 32).load()


@pytest.mark.parametrize("use_tz", [True, False])
@pytest.mark.parametrize("expiry", [None, 0, 3600, timedelta(hours=1)])
@pytest.mark.parametrize(("seconds", "data"), [(3000, "ada"), (3602, None)])
def test_session_expires_by_the_clock_of_the_process(monkeypatch, use_tz, expiry, seconds, data):
    with override_settings(USE_TZ=use_tz, SESSION_COOKIE_AGE=60 if expiry else 3600):
        session = saved(user="ada")
        session.set_expiry(expiry)
        session.save()
        later = timezone.now() + timedelta(seconds=seconds)
        monkeypatch.setattr(timezone, "now", lambda: later)

        loaded = SessionStore(session.session_key)

        assert (loaded.get("user"), loaded.session_key) == (data, data and session.session_key)


def test_stored_session_keeps_its_age_whatever_the_reader_would_give_it():
    session = SessionStore(saved(user="ada").session_key)
    session.get_session_cookie_age = lambda: 3600 if session.get("remember") else -1

    assert session.load() == {"user": "ada"}


def test_site_has_its_own_sessions():
    with override_settings(AEGIS_TEST_LOCATION="memory://?site=staging"):
        key = saved(user="ada").session_key
        assert SessionStore(key).load() == {"user": "ada"}

    for other in "memory://", "memory://?site=production":
        with override_settings(AEGIS_TEST_LOCATION=other):
            assert SessionStore(key).load() == {}


def test_session_in_a_shared_directory_is_loaded_by_a_request_because_it_can_expire(tmp_path):
    with override_settings(AEGIS_TEST_LOCATION=str(tmp_path / "data")):
        session = saved(cart=["tea"])
        for _ in range(READS_PER_CHECK + 1):
            SessionStore(session.session_key)["cart"].append("unsaved")
        before = client()._inner._repeated_reads

        assert SessionStore(session.session_key)["cart"] == ["tea"]
        assert client()._inner._repeated_reads == before
        session.delete()
        assert SessionStore(session.session_key).load() == {}
