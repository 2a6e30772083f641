"""Skipping the tests of `SQLiteEngine` and its subclasses where SQLite is too old for them, as on RHEL 9."""

import sqlite3

import pytest

from aegis_replication.sqlite import SQLiteEngine


def install() -> None:
    """Make the definition of a subclass skip the running test, or the file that is being imported.

    Skipping at the product's own check wouldn't reach the tests whose engines run in other processes.
    """
    if sqlite3.sqlite_version_info < (3, 37):
        SQLiteEngine.__init_subclass__ = classmethod(_skip)


def _skip(cls: type) -> None:
    pytest.skip(f"needs SQLite 3.37 or later, but this Python has {sqlite3.sqlite_version}", allow_module_level=True)
