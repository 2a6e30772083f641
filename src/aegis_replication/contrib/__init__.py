"""Backends for web frameworks, and `client_for`, which gives them the client of a location.

`contrib.limits`, `contrib.django` and `contrib.sqlalchemy` each need the extra of the same name. All of them import
only the public API.
"""

from aegis_replication.contrib._locations import client_for

__all__ = ["client_for"]
