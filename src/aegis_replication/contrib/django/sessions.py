"""A session engine for Django.

SESSION_ENGINE = "aegis_replication.contrib.django.sessions"
"""

import math
from typing import Any, Final

from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.utils import timezone

from aegis_replication import sync
from aegis_replication.contrib._keys import TTL_SECONDS_MAX, digest
from aegis_replication.contrib.django._settings import client, location

__all__ = ["SessionStore"]

# The name under which the stored data holds its deadline by Django's clock. The key's ttl follows the database's clock.
_DEADLINE: Final = "_aegis_deadline"


class SessionStore(SessionBase):
    """A session that is stored as Django's signed JSON, in a key that expires with it.

    The async methods are those of SessionBase, which call the blocking ones in a thread. During an outage, all raise
    an AegisError, so that nobody is logged out by mistake.
    """

    _version = 0  # of the key when this object last read or wrote it

    def exists(self, session_key: str | None) -> bool:
        """Return whether a session is stored under `session_key`."""
        return bool(session_key and client().get(_key(session_key)))

    def load(self) -> dict[str, Any]:
        """Return the session's data. If there is none, forget its key, so that a client can't choose one."""
        if self.session_key is not None and (found := client().get(_key(self.session_key))) is not None:
            data: dict[str, Any] = self.decode(found.value.decode(errors="replace"))
            if timezone.now().timestamp() < data.pop(_DEADLINE, math.inf):
                self._version = found.version
                return data
        self._session_key = None
        return {}

    def create(self) -> None:
        """Store the session under a new key."""
        while True:
            self._session_key = self._get_new_session_key()  # type: ignore[attr-defined]
            try:
                self.save(must_create=True)
            except CreateError:
                continue
            self.modified = True
            return

    def save(self, must_create: bool = False) -> None:
        """Store the session's data. Raises CreateError if `must_create` finds a session, and UpdateError for none."""
        if self.session_key is None:
            return self.create()
        db, key = client(), _key(self.session_key)
        values = self._get_session(no_load=must_create)  # type: ignore[attr-defined]
        ttl = min(self.get_expiry_age(), TTL_SECONDS_MAX)
        if ttl <= 0:
            return None if must_create else self.delete()
        data = self.encode({**values, _DEADLINE: math.ceil(timezone.now().timestamp() + ttl)})

        def overwrite(tx: sync.Transaction) -> None:
            """Replace what a concurrent request has saved, as Django's engines do, but never undo a logout."""
            if tx.get(key) is None:
                raise UpdateError
            tx.put(key, data, ttl=ttl)

        if must_create or self._version:
            if swap := db.cas(key, data, expect_version=0 if must_create else self._version, ttl=ttl):
                self._version = swap.version
                return None
            if must_create:
                raise CreateError
        return db.transact(overwrite)

    def delete(self, session_key: str | None = None) -> None:
        """Delete the session under `session_key`, or else this one."""
        if session_key := self.session_key if session_key is None else session_key:
            client().delete(_key(session_key))

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because sessions expire by themselves."""


def _key(session_key: str) -> str:
    """Return the database's key for a session."""
    return f"{location().prefix}sessions/{digest(session_key)}"
