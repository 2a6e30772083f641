"""Django's tests import the manual's database.py, and never call its client. Passes on 0.3.0. Needs Django."""

import os
import tempfile

from _support import check, python, write

SETTINGS = """
    import os
    SECRET_KEY = "test"
    INSTALLED_APPS = ["aegis_replication.contrib.django"]
    AEGIS_LOCATION = os.path.abspath("data")
    USE_TZ = True
"""
DATABASE = """
    import os
    from aegis_replication.contrib import client_for
    db = client_for(os.environ.get("AEGIS_LOCATION", "data"))
    carts = db.collection("carts/", list[str])

    def size():
        return len(carts.get("ada"))
"""
TESTS = """
    from unittest import mock
    from django.test import SimpleTestCase
    import database

    class Tests(SimpleTestCase):
        def test_size(self):
            with mock.patch.object(database, "carts", {"ada": ["tea"]}):
                self.assertEqual(database.size(), 1)
            open("passed", "w").close()
"""
MANAGE = "from django.core.management import execute_from_command_line; execute_from_command_line()"


def main():
    with tempfile.TemporaryDirectory() as folder:
        write(folder, settings=SETTINGS, database=DATABASE, test_carts=TESTS, manage=MANAGE)
        last = python(folder, "manage.py", "test", DJANGO_SETTINGS_MODULE="settings", AEGIS_LOCATION="data")
        return os.path.exists(f"{folder}/passed") or last, os.path.exists(f"{folder}/data")


check((True, False), main)  # the test has passed, and the real directory wasn't opened
