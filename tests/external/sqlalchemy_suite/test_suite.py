"""SQLAlchemy's compliance suite for dialects, from the installed package."""

from sqlalchemy.testing.suite import *  # noqa: F403
