"""The Django application: a session engine, a backend for tasks, and `client` for your own data.

    INSTALLED_APPS += ["aegis_replication.contrib.django"]
    AEGIS_LOCATION = BASE_DIR / "data"

`AEGIS_LOCATION` and the optional `AEGIS_TOKEN` are the arguments of `client_for`. Tests use `AEGIS_TEST_LOCATION`
instead, by default a database in memory.
"""

from aegis_replication.contrib.django._settings import clear_test_data, client

__all__ = ["client", "clear_test_data"]
