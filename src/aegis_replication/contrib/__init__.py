"""Backends for web frameworks, and `client_for`, which gives them the client of a location.

`contrib.limits` and `contrib.django` each need the extra of the same name. All of them use only the public API.
"""

from aegis_replication.contrib._locations import client_for

__all__ = ["client_for"]
